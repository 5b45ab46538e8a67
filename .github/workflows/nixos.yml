name: NixOS

on:
  push:
    tags: ["v*"]
  pull_request:
    paths: ["nix/**", "packaging/**", ".github/workflows/nixos.yml"]
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build-and-boot:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - uses: cachix/install-nix-action@v31
        with:
          extra_nix_config: system-features = nixos-test benchmark big-parallel kvm
      - name: Build the machines and the installer
        run: nix build --no-link --print-build-logs ./nix#rollout ./nix#netboot
      - name: Run the VM test
        run: nix build --no-link --print-build-logs ./nix#checks.x86_64-linux.cluster
