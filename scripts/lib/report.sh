# shellcheck shell=bash
# Reports the progress and the result of scripts/test.

skipped=  # one line for each part that cannot run
failures= # one paragraph for each step that has failed
title=    # the text of the latest step

step() {
  title=$*
  printf '\n== [%d:%02d] %s\n' $((SECONDS / 60)) $((SECONDS % 60)) "$title"
}

fail() { echo "scripts/test: $*" >&2 && exit 1; }

in_ci() { [ "${CI:-}" = true ]; }

# skip TEXT notes a part that cannot run on this machine. CI must run everything.
skip() {
  if in_ci; then fail "CI cannot skip $1"; fi
  echo "Skipping $1."
  skipped+=$'\n'"  $1"
}

# note_failure DETAILS lets the run continue, so that one failure hides no other.
note_failure() { failures+=$'\n'"FAILED: $title"$'\n'"$1"$'\n'; }

# check_that COMMAND... runs a program, and notes its failure. It must not run a function, because
# bash would ignore the errors inside that function.
check_that() { "$@" || note_failure "$*"; }

list_skipped() { [ -z "$skipped" ] || echo "Skipped:$skipped"; }

list_failures() {
  step "failures"
  echo "$failures"
  list_skipped
}

report_success() {
  if [ -z "$skipped" ]; then
    step "all checks and tests passed"
  else
    step "the checks and tests that could run passed"
    list_skipped
  fi
}
