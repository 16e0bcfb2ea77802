name: Test
on:
  push: { branches: [main] }
  pull_request:
permissions: { contents: read }
concurrency: { group: "test-${{ github.ref }}", cancel-in-progress: true }
jobs:
  test:
    runs-on: ${{ vars.RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 90
    container: { image: "rust:1.95-bookworm", options: --privileged --init --shm-size=8g }
    steps:
      - uses: actions/checkout@v5
        with: { fetch-depth: 0, persist-credentials: false }
      - uses: ./.github/actions/toolchains
      - run: .ci/run
  api:
    runs-on: ${{ vars.RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 30
    container: { image: "rust:1.95-bookworm", options: --privileged --init --shm-size=8g }
    steps:
      - uses: actions/checkout@v5
        with: { fetch-depth: 0, persist-credentials: false }
      - uses: ./.github/actions/toolchains
      - run: make check-api
