name: Test
on:
  push: { branches: [main] }
  pull_request:
permissions: { contents: read }
concurrency: { group: "test-${{ github.ref }}", cancel-in-progress: true }
jobs:
  make:
    strategy:
      fail-fast: false
      # The targets of .ci/run.
      matrix: { target: [check, test, test-system, check-api] }
    runs-on: ${{ vars.RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 90
    container: { image: "rust:1.100-bookworm", options: --privileged --init --shm-size=8g }
    steps:
      - uses: actions/checkout@v5
        with: { fetch-depth: 0, persist-credentials: false }
      - uses: ./.github/actions/toolchains
      - uses: actions/cache@v4
        with:
          path: |
            /usr/local/cargo/registry
            target
          key: ${{ matrix.target }}--${{ hashFiles('Cargo.lock', 'Cargo.toml', '.ci/*.sh', '.github/workflows/test.yml') }}
          restore-keys: ${{ matrix.target }}--
      # Cargo compares modification times, and the cache may be newer than the checkout.
      - run: cargo clean --workspace
      - run: make ${{ matrix.target }}
