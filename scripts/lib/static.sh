# shellcheck shell=bash
# Runs the static checks.

staticcheck=honnef.co/go/tools/cmd/staticcheck@v0.8.2

check_javascript() {
  local tools=browser/_tools
  has_node || return 0
  step "tsc --checkJs, ESLint"
  check_that "$tools/node_modules/.bin/tsc" --checkJs -p "$tools"
  check_that "$tools/node_modules/.bin/tsc" --checkJs -p "$tools/tsconfig.examples.json"
  check_that "$tools/node_modules/.bin/eslint" -c "$tools/eslint.config.js" browser/*.js examples
}

check_format() {
  local unformatted
  step gofmt
  unformatted=$(find . -name node_modules -prune -o -name '*.go' -exec gofmt -l {} + 2>&1) || true
  [ -z "$unformatted" ] || note_failure "gofmt would change:"$'\n'"$unformatted"
}

# check_modules MODULE... runs gofmt on all files, and the other static checks on the given modules, for all tiers.
check_modules() {
  local module
  local -x GOGC=400 GOMEMLIMIT=4GiB # as in compile, because vet and staticcheck compile all packages
  check_format
  for module; do
    step "$module: go mod tidy, vet, staticcheck"
    check_that go -C "$module" mod tidy -diff
    check_that go -C "$module" vet -tags=full,soak ./...
    check_that go -C "$module" run "$staticcheck" -tags=full,soak ./...
  done
}

# check runs the static checks on all modules.
check() {
  local -x GOGC=400 GOMEMLIMIT=4GiB # as in compile
  check_modules "${modules[@]}" "${example_modules[@]}"
  step "compile for macOS and Windows"
  check_that go run ./internal/checks/typecheck darwin -test -tags=full,soak ./...
  # The helpers of the tests need Unix.
  # shellcheck disable=SC2046 # Import paths have no spaces.
  check_that go run ./internal/checks/typecheck windows $(go list -e ./... | grep -v /internal/testkit)
}

check_api() {
  step "API compatibility"
  check_that scripts/apidiff
}
