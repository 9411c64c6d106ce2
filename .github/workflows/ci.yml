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
      # The tests keep their files in /dev/shm, and need an init process to reap killed servers.
      options: --init --shm-size=5g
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
