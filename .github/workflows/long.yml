name: Long tests
on:
  schedule: [{ cron: "17 1 * * 6" }]
  workflow_dispatch:
permissions: { contents: read }
jobs:
  test-long:
    runs-on: ${{ vars.RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 720
    container: { image: "rust:1.100-bookworm", options: --privileged --init --shm-size=8g }
    steps:
      - uses: actions/checkout@v5
        with: { fetch-depth: 0, persist-credentials: false }
      - uses: ./.github/actions/toolchains
      - run: make test-long
  audit:
    runs-on: ${{ vars.RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 15
    container: { image: "rust:1.100-bookworm", options: --privileged --init --shm-size=8g }
    steps:
      - uses: actions/checkout@v5
        with: { fetch-depth: 0, persist-credentials: false }
      - uses: ./.github/actions/toolchains
      - run: make audit
