name: release
on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]
permissions:
  contents: read
# Two runs for one tag would mix their files.
concurrency: release-${{ github.ref }}
env:
  TAG: ${{ github.ref_name }}
jobs:
  # The build runs the build scripts of dependencies, so its token cannot write.
  build:
    runs-on: ubuntu-24.04
    # The images are built in a temporary Docker Engine, which creates namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --volume /tmp --volume /lib/modules:/lib/modules:ro
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: scripts/publish --dry-run "$TAG"
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist
          if-no-files-found: error
          overwrite: true
  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: target/dist
      - run: scripts/publish "$TAG" target/dist
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
