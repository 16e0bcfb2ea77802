name: Toolchains
description: Add what the make targets need to the image rust:bookworm. They install the rest.
runs:
  using: composite
  steps:
    - uses: actions/setup-go@v6
      with: { go-version: "1.27", cache: false }
    - uses: actions/setup-python@v6
      with: { python-version-file: .python-version }
    - uses: actions/setup-node@v6
      with: { node-version: "26", package-manager-cache: false }
    - uses: mamba-org/setup-micromamba@v2
      with: { init-shell: none }
    - shell: sh
      run: |
        git config --global --add safe.directory "$PWD"
        rustup component add clippy rustfmt
