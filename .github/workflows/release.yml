# Builds the archive and the wheel of each tag, and attaches them to its release.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: write
jobs:
  archive:
    # The oldest system with a new enough compiler, because the programs need at least its C library.
    runs-on: ubuntu-22.04
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: make dist wheel
      - run: gh release create "$GITHUB_REF_NAME" target/dist/*.{tar.gz,whl} --verify-tag --generate-notes
        env:
          GH_TOKEN: ${{ github.token }}
