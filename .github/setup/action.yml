name: setup
description: Installs Python, micromamba and Rust, and restores the downloads and the compiled dependencies.
inputs:
  cache:
    description: Jobs with the same value share their caches.
    required: true
runs:
  using: composite
  steps:
    - uses: actions/setup-python@v5
      with:
        python-version: "3.11"
    - uses: mamba-org/setup-micromamba@v2
    - name: Install the Rust version of Cargo.toml
      shell: bash
      run: |
        version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
        rustup toolchain install "$version" --profile default
        rustup default "$version"
    - name: Cache libtorch, datasets and models
      uses: actions/cache@v4
      with:
        path: ~/.cache/dlc
        key: ${{ inputs.cache }}-${{ hashFiles('src/clients/python/dlc/fetch/*.py', 'data/fetch.sh') }}
    - uses: Swatinem/rust-cache@v2
      with:
        key: ${{ inputs.cache }}
