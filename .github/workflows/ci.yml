# Runs the static checks and the tests on each push.
name: ci
on:
  push:
    branches: ["**"]
  pull_request:
permissions:
  contents: read
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true
jobs:
  check:
    name: make ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        target: [lint, test]
    runs-on: ubuntu-22.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - name: Install the Rust version of Cargo.toml
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile default
          rustup default "$version"
      - name: Cache libtorch, datasets and models
        uses: actions/cache@v4
        with:
          path: ~/.cache/dlc
          key: ${{ matrix.target }}-${{ hashFiles('src/python/dlc/fetch/*.py', 'data/fetch.sh') }}
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.target }}
      # The tests that need root or a missing package skip themselves, and say so.
      - run: make ${{ matrix.target }}
