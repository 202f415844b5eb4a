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
    name: make ${{ matrix.target }} on ${{ matrix.runner }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { target: lint, runner: ubuntu-22.04 }
          - { target: test, arguments: TIER=ci, runner: ubuntu-22.04 }
          - { target: test, arguments: TIER=ci, runner: ubuntu-22.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/setup
        with:
          cache: ${{ matrix.target }}-${{ runner.arch }}
      # The tests that need root or a missing package skip themselves, and say so.
      - run: make ${{ matrix.target }} ${{ matrix.arguments }}
  cargo:
    name: cargo test without the downloads
    runs-on: ubuntu-22.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/setup
        with:
          cache: cargo-test
      - run: cargo test --locked
