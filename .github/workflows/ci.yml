name: ci
on:
  push:
  pull_request:
permissions:
  contents: read
jobs:
  ci:
    runs-on: ubuntu-24.04
    # The tests take engines and kernels from Debian 12's archive, and create namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --volume /tmp --volume /lib/modules:/lib/modules:ro
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # earlier releases are built from history
      - uses: mamba-org/setup-micromamba@v2 # for scripts/runtimes
        with:
          init-shell: none
      - run: .ci/run
  deny:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - run: cargo install --locked cargo-deny
      - run: cargo deny check
