name: long
on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  long:
    runs-on: ubuntu-24.04
    # The tests take engines and kernels from Debian 12's archive, and create namespaces.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /tmp --volume /lib/modules:/lib/modules:ro
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # earlier releases are built from history
      - uses: mamba-org/setup-micromamba@v2 # for scripts/runtimes
        with:
          init-shell: none
      - run: .ci/long
