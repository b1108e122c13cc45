name: long
on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: |
          parts=$(.ci/long --list --json)
          echo "parts=$parts" >>"$GITHUB_OUTPUT"
  part:
    name: ${{ matrix.part }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    runs-on: ubuntu-24.04
    # The tests take engines and kernels from Debian 12's archive, and create namespaces.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /tmp --volume /lib/modules:/lib/modules:ro
    timeout-minutes: 90 # a part warns when it exceeds its budget of 60
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # earlier releases are built from history
      - uses: mamba-org/setup-micromamba@v2 # for scripts/runtimes
        with:
          init-shell: none
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/long "$PART"
        env:
          PART: ${{ matrix.part }}
