# Builds a draft release from a tag. See docs/guides/releasing.md.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

env:
  HEARTH_COMMIT: ${{ github.sha }}

jobs:
  cli:
    # A system whose build fails does not hold up the packages.
    continue-on-error: true
    strategy:
      fail-fast: false
      matrix:
        include:
          - { runner: ubuntu-22.04-arm, system: linux-arm64, program: hearth }
          - { runner: macos-latest, system: darwin-arm64, program: hearth }
          - { runner: windows-latest, system: windows-amd64, program: hearth.exe }
    runs-on: ${{ matrix.runner }}
    env:
      AWS_LC_SYS_PREBUILT_NASM: "1"
      PROGRAM: target/release/${{ matrix.program }}
      SYSTEM: ${{ matrix.system }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag is the version
        run: test "$GITHUB_REF_NAME" = "v$(tr -d '\r' <bin/VERSION)"
      - name: Build the CLI
        run: |
          rustup update --no-self-update stable
          cargo build --locked --release --package hearth
          "$PROGRAM" --version
          name=hearth-cli-${GITHUB_REF_NAME#v}-$SYSTEM
          mkdir "$name"
          cp "$PROGRAM" LICENSE "$name"
          tar -czf "$name.tar.gz" "$name"
      - uses: actions/upload-artifact@v4
        with:
          name: cli-${{ matrix.system }}
          path: hearth-cli-*.tar.gz
          if-no-files-found: error

  packages:
    needs: cli
    runs-on: ubuntu-24.04
    # What is built on Debian 12 also runs on Debian 13.
    container: rust:1-bookworm
    environment: release
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version-file: terraform/go.mod
          cache: false
      - name: Build before the key is present
        run: |
          git config --global --add safe.directory "$PWD"
          apt-get update
          apt-get install --yes --no-install-recommends apt-utils gnupg jq python3 zip
          HEARTH_PROFILE=dist ./hearth build --yes
          cargo xtask release --help
      - uses: actions/download-artifact@v5
        with:
          pattern: cli-*
          path: target/cli
          merge-multiple: true
      - name: Package and sign
        env:
          SIGNING_KEY: ${{ secrets.RELEASE_SIGNING_KEY }}
        run: |
          gpg --batch --import <<<"$SIGNING_KEY"
          unset SIGNING_KEY
          key=$(gpg --list-secret-keys --with-colons | awk -F : '$1 == "fpr" && !found++ {print $10}')
          cargo xtask release --key "$key" --programs target/dist --include target/cli --out target/files
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/files

  draft:
    needs: packages
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: release
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft --verify-tag --notes "See CHANGELOG.md." ./*
        env:
          GH_TOKEN: ${{ github.token }}
