name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

env:
  # The UI tests compare compiler messages, which change between releases.
  RUSTUP_TOOLCHAIN: "1.95.0"
  TIER: ${{ (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && 'full' || 'default' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    # The scripts install the server versions that Debian 12 ships.
    container:
      image: rust:1.95.0-bookworm
      options: --init
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
      - run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      - uses: actions/cache@v4
        with:
          path: |
            /usr/local/cargo/registry
            /var/cache/outbox-tests
          key: ${{ env.TIER }}-${{ env.RUSTUP_TOOLCHAIN }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'tests/scripts/*.sh') }}
          restore-keys: ${{ env.TIER }}-${{ env.RUSTUP_TOOLCHAIN }}-
      - if: env.TIER == 'default'
        run: .ci/run
      - if: env.TIER == 'full'
        uses: mamba-org/setup-micromamba@v2
      - if: env.TIER == 'full'
        run: tests/run --full
