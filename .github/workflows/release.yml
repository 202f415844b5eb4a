# Builds the archive and the wheel of each tag, and attaches them to its release.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: write
jobs:
  release:
    runs-on: ubuntu-22.04
    steps:
      - uses: actions/checkout@v4
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes
        env:
          GH_TOKEN: ${{ github.token }}
  archive:
    needs: release
    strategy:
      matrix:
        # The oldest system with a new enough compiler, because the programs need at least its C library.
        runner: [ubuntu-22.04, ubuntu-22.04-arm]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: make dist wheel
      - run: gh release upload "$GITHUB_REF_NAME" target/dist/*.{tar.gz,whl}
        env:
          GH_TOKEN: ${{ github.token }}
