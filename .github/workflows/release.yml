name: Release
on:
  push: { tags: ["v*"] }
permissions: { contents: read }
jobs:
  release:
    runs-on: ${{ vars.RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 180
    permissions: { contents: write, packages: write }
    env:
      REGISTRY: ${{ vars.REGISTRY }}
    container: { image: "rust:1.100-bookworm", options: --privileged --init --shm-size=8g }
    steps:
      - uses: actions/checkout@v5
        with: { fetch-depth: 0, persist-credentials: false }
      - uses: ./.github/actions/toolchains
      - name: Check that the tag names the version
        run: grep -qx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: make audit release test-arm64
      - name: Publish
        env:
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
          ACCOUNT: ${{ vars.REGISTRY_USER || github.actor }}
          # skopeo writes the login to this file, and helm reads it.
          REGISTRY_AUTH_FILE: /root/.docker/config.json
          HELM_REGISTRY_CONFIG: /root/.docker/config.json
        run: |
          printenv PASSWORD | skopeo login --username "$ACCOUNT" --password-stdin "${REGISTRY%%/*}"
          make publish
      - uses: softprops/action-gh-release@v2
        with: { files: target/dist/*, draft: true }
