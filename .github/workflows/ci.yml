name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  full:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      # scripts/test installs its servers from Debian's packages.
      image: golang:1.26-bookworm
      # The tests run their binaries from /dev/shm, and need an init process to reap killed servers.
      options: --init --tmpfs /dev/shm:rw,exec,size=5g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The compatibility checks build the released commits.
          persist-credentials: false
      - uses: actions/setup-node@v5
        with:
          node-version: 22
      - name: Trust the checkout, which belongs to another user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run

  default:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        go: ["1.25", "1"] # the oldest supported Go, and the newest release
    container:
      image: golang:${{ matrix.go }}-bookworm
      options: --init --tmpfs /dev/shm:rw,exec,size=5g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Trust the checkout, which belongs to another user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: ./scripts/test
