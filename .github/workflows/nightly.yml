# Runs the tests that take too long for each push.
name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  check:
    name: make ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        target:
          - test TIER=nightly
          - test SUITE=reruns
          - test SUITE=readers
          - test SUITE=engines
          - examples
          - test SUITE=models
          - test SUITE=platforms PARTS=nfs
          # Each night has other seeds.
          - sim SEEDS=10000 ONCE=1 FROM=${{ github.run_number }}0000
    runs-on: ubuntu-22.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/setup
        with:
          cache: nightly-${{ strategy.job-index }}
      # Chaos and the other tests of networks and disks need root.
      - run: sudo apt-get update && sudo apt-get install --yes faketime nftables
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" make ${{ matrix.target }}
