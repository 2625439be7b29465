name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

# A new push to a pull request cancels its earlier run. Each push to main has a group of its own.
concurrency:
  group: ci-${{ github.event.pull_request.number || github.sha }}
  cancel-in-progress: true

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      # The oldest supported Rust, on the Debian whose packages the scripts install.
      image: rust:1.95-bookworm
      # The tests of the README and the tutorial create network namespaces. Other tests leave orphans for init to reap.
      options: --privileged --init
    env:
      QUORATE_CI_CACHE: /var/cache/quorate-ci
    steps:
      - uses: actions/checkout@v5
        with:
          # `.ci/long upgrade` builds the last release from the history.
          fetch-depth: 0
          persist-credentials: false
      # Debian's Node.js is too old for the client libraries.
      - uses: actions/setup-node@v5
        with:
          node-version: 20
      - uses: actions/cache@v4
        with:
          path: |
            ${{ env.QUORATE_CI_CACHE }}
            /usr/local/cargo/registry
          key: ci-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.github/workflows/ci.yml') }}
          restore-keys: ci-
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
          apt-get update -q
          apt-get install -qy --no-install-recommends procps python3-venv
      - run: .ci/run
