name: Toolchains
description: Add what the make targets need to the image rust:bookworm. They install the rest.
runs:
  using: composite
  steps:
    - uses: actions/setup-go@v6
      with: { go-version: "1.26", cache: false }
    - uses: mamba-org/setup-micromamba@v2
      with: { init-shell: none }
    - shell: sh
      run: |
        git config --global --add safe.directory "$PWD"
        rustup component add clippy rustfmt
