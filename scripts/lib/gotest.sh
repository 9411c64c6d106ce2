# shellcheck shell=bash
# Compiles and runs Go tests.

scratch=      # the temporary directory of this run
busy_loops=() # the process IDs from occupy_cores

export GORACE="atexit_sleep_ms=0 ${GORACE:-}" # By default, each process sleeps for a second before it exits.

root_packages=(./middleware/redislock ./...) # the slowest package starts first
default_flags=(-p=4 -parallel=8)             # Most tests wait for TTLs and timeouts, so more of them run than there are cores.
full_flags=(-p=2 -parallel=4 -timeout=20m)

# compile MODULE FLAG... fills the build cache, also for the programs that tests
# start. Otherwise the compiler would compete with tests that check deadlines.
compile() {
  local module=$1 example
  local -x GOGC=400 GOMEMLIMIT=4GiB # Large packages compile faster. With 1 GiB, go-redis compiles slower.
  shift
  step "$module: compile"

  # With -e, a compiler error appears only when its package is tested.
  if [ "$module" = internal/e2e ]; then
    for example in "${example_modules[@]}"; do
      go -C "$example" list -e -export ./... >/dev/null
    done
    go -C "$module" tool -n chaos >/dev/null || true # go tool has its own build flags.
  fi
  go -C "$module" list -e -export ./... >/dev/null
  go -C "$module" list -e -export -test "$@" ./... >/dev/null
  if [ "$module" = internal/e2e ]; then
    # This pattern builds the pod of each release, and selects no scenario.
    go_test "$module" "$@" -count=1 -timeout=60m -run='^(TestRollingUpgrade|TestDataOfOlderReleasesOpens)$/./^$' ./upgrade
  fi
  sync # otherwise the disk writes the cache during the first tests
}

# make_scratch creates the temporary directory of the tests, in memory if there
# is room. A busy disk stalls processes for seconds: Sentinels and Cluster nodes
# sync their configuration file, and test binaries load their code on demand.
make_scratch() {
  local parent=${TMPDIR:-/tmp} free_kb
  [ -z "$scratch" ] || return 0
  free_kb=$(df -Pk /dev/shm 2>/dev/null | awk 'NR == 2 { print $4 }') || true
  if [ "${free_kb:-0}" -ge 4000000 ] && ! grep -qs ' /dev/shm .*noexec' /proc/mounts; then
    parent=/dev/shm
  fi
  scratch=$(mktemp -d "${parent%/}/reqlock-XXXXXX")
  chmod 1777 "$scratch" # PostgreSQL runs as another user if the script runs as root
}

# go_test MODULE ARGUMENT... runs go test, and leaves its output in $scratch/output. It notes the failed tests,
# because the logs of the servers hide them. $tests_tmpdir can replace the tests' temporary directory.
go_test() {
  local module=$1 kept excerpt
  shift
  make_scratch
  TMPDIR=${tests_tmpdir:-$scratch} go -C "$module" test -vet=off "$@" 2>&1 | tee "$scratch/output" && return

  kept=$(mktemp "$scratch/failed-XXXXXX")
  cp "$scratch/output" "$kept"
  excerpt=$(
    grep -aE -A5 -m40 -e '--- FAIL|Error Trace:|panic:|DATA RACE|^fatal error:|^SIG[A-Z]+:|ThreadSanitizer' "$kept" | cut -c-400
    grep -aE '^FAIL[[:space:]]' "$kept"
  ) || true
  note_failure "$excerpt"$'\n'"The output is in $kept"
}

# run_tests MODULE FLAG... runs the tests of a module in a random order. Go caches no result of such a run.
run_tests() {
  local module=$1 packages=(./...)
  shift
  step "$module: go test $*"
  case $module in
  .) packages=("${root_packages[@]}") ;;
  internal/e2e)
    go_test "$module" -shuffle=on "$@" ./stalls # runs alone, because it saturates the CPU
    packages=(./examples ./upgrade)             # the slowest packages start first
    # shellcheck disable=SC2207 # Import paths have no spaces.
    packages+=($(go -C "$module" list -e -tags=full,soak ./... | grep -v '/stalls$'))
    ;;
  esac
  go_test "$module" -shuffle=on "$@" "${packages[@]}"
}

# run_package DIRECTORY FLAG... is like run_tests for one package.
run_package() {
  step "$1: go test ${*:2}"
  go_test "$@" -shuffle=on .
}

# run_changed_tests runs the default tier. Go repeats only the packages whose code or files have
# changed since they passed. -shuffle or a new TMPDIR would make it repeat all of them.
run_changed_tests() {
  local -x GIT_OPTIONAL_LOCKS=0 # go list runs git status. Its lock file would repeat the tests that read the root directory.
  local tests_tmpdir
  compile .
  make_scratch
  tests_tmpdir=${scratch%/*}
  step ".: go test ${default_flags[*]}"
  go_test . "${default_flags[@]}" "${root_packages[@]}"
}

# race_flag prints the flag for the race detector, which needs a C compiler.
race_flag() { if has cc; then echo -race; else echo -race=false; fi; }

# test_files MODULE TAGS prints the test files that a build with TAGS contains.
test_files() {
  local template='{{range .TestGoFiles}}{{$.Dir}}/{{println .}}{{end}}{{range .XTestGoFiles}}{{$.Dir}}/{{println .}}{{end}}'
  go -C "$1" list -e -tags="$2" -f "$template" ./...
}

# excluded_by TAG passes on those files of its input whose build constraint has !TAG.
excluded_by() {
  local file
  while read -r file; do
    if grep -qE "^//go:build .*!$1([ )]|\$)" "$file"; then echo "${file#"$PWD/"}"; fi
  done
}

# tests_in FILE... prints a pattern for -run that matches the tests of those files.
tests_in() { echo "^($(sed -nE 's/^func ((Test|Fuzz|Example)[^(]*)\(.*/\1/p' "$@" | sort -u | paste -sd '|' -))\$"; }

# run_each FILES RUNNER FLAG... runs the tests of one file after another. FILES has one line for each file.
# RUNNER gets a package's directory and the flags.
run_each() {
  local files=$1 runner=$2 file
  shift 2
  [ -n "$files" ] || return 0
  while read -r -u 3 file; do
    "$runner" "${file%/*}" "$@" -run="$(tests_in "$file")"
  done 3<<<"$files"
}

# run_alone FILES FLAG... runs those of FILES that the concurrent run excludes. The tag crowded
# excludes the tests that fail if other tests take the CPU.
run_alone() {
  local files=$1
  shift
  [ -n "$files" ] || return 0
  run_each "$(excluded_by race <<<"$files")" run_package "$@" -race=false
  run_each "$(excluded_by crowded <<<"$files" | grep -vxFf <(excluded_by race <<<"$files"))" run_package "$@"
}

# run_module MODULE TAGS RACE_FLAG runs all tests of a module that a build with TAGS contains.
run_module() {
  local module=$1 tags=$2 race=$3
  compile "$module" "$race" -tags="$tags,crowded"
  run_alone "$(test_files "$module" "$tags")" "$race" -tags="$tags"
  run_tests "$module" "${full_flags[@]}" "$race" -tags="$tags,crowded"
}

# occupy_cores starts one busy loop for each core. The loops end with this script at the latest.
occupy_cores() {
  for _ in $(seq "$(getconf _NPROCESSORS_ONLN)"); do
    while kill -0 $$ 2>/dev/null; do :; done &
    busy_loops+=($!)
  done
}

free_cores() {
  kill "${busy_loops[@]}"
  busy_loops=()
}

# stress DIRECTORY PATTERN FLAG... repeats the matching tests of a package 20 times beside busy cores.
stress() {
  local directory=$1 pattern=$2
  shift 2
  step "$directory: compile"
  go -C "$directory" test -vet=off -tags=full "$@" -run='^$' .

  occupy_cores
  run_package "$directory" -tags=full -count=20 -timeout=60m "$@" -run="$pattern"
  free_cores
  if grep -q 'no tests to run' "$scratch/output"; then note_failure "No test matches $pattern."; fi
}
