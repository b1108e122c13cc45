name: long
on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
    inputs:
      selection:
        description: The parts to run
        type: choice
        options: [nightly, release, deep]
        default: nightly
      date:
        description: The date that determines seeds and variants, as YYYY-MM-DD (default is today)
        type: string
permissions:
  contents: read
jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      date: ${{ steps.list.outputs.date }}
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: |
          # All jobs use one date, also if they start after midnight or are run again.
          date=${DATE:-$(date --utc +%F)}
          parts=$(.ci/long --date="$date" --list --json "$SELECTION")
          printf 'date=%s\nparts=%s\n' "$date" "$parts" >>"$GITHUB_OUTPUT"
        env:
          DATE: ${{ inputs.date }}
          SELECTION: ${{ inputs.selection || 'nightly' }}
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
      image: rust:1.100-bookworm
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
      - run: .ci/long --date="$DATE" "$PART"
        env:
          DATE: ${{ needs.list.outputs.date }}
          PART: ${{ matrix.part }}
