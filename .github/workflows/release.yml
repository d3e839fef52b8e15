name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        include:
          - { arch: x86_64, runner: ubuntu-24.04 }
          - { arch: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    # Debian 12 determines the oldest glibc that the binary runs with. The tests need privileges.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size=2g
    env:
      CARGO_INCREMENTAL: "0"
      CARGO_TARGET_DIR: /var/cache/roost-target
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          # The image ships this system's C library and CA certificates.
          apt-get update && apt-get upgrade --yes
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Install the Windows standard library for the SDK packages
        if: matrix.arch == 'x86_64'
        run: rustup target add x86_64-pc-windows-gnu
      - run: cargo xtask dist
      - run: cargo xtask test packaged-binary
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.arch }}
          path: /var/cache/roost-target/dist

  draft:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          mkdir release
          for arch in aarch64 x86_64; do
            (cd "$arch" && sha256sum --check SHA256SUMS && rm SHA256SUMS && cp -- * ../release)
          done
          (cd release && sha256sum -- *) > SHA256SUMS
          gh release create "$GITHUB_REF_NAME" release/* SHA256SUMS --draft --verify-tag \
            --prerelease=${{ contains(github.ref_name, '-') }} --notes "See CHANGELOG.md."
