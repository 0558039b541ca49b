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
  # The compiler's messages and the number of functions that it generates change between releases.
  RUSTUP_TOOLCHAIN: "1.95.0"
  CARGO_INCREMENTAL: "0"

jobs:
  test:
    runs-on: ubuntu-24.04
    # The scripts install the server versions that Debian 12 ships.
    container:
      image: rust:1.95.0-bookworm
      options: --init --shm-size=1g
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
      - run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      # The build's artifacts would take most of the runner's disk a second time while they are archived.
      - uses: actions/cache@v6
        with:
          path: |
            /usr/local/cargo/registry
            /var/cache/outbox-tests/tools
          key: tests-${{ env.RUSTUP_TOOLCHAIN }}-${{ hashFiles('Cargo.lock', 'tests/scripts/*.sh') }}
          restore-keys: tests-${{ env.RUSTUP_TOOLCHAIN }}-
      - run: .ci/run
      # `.ci/run` has built the guide, which includes the API documentation.
      - if: github.event_name == 'push'
        uses: actions/upload-pages-artifact@v4
        with:
          path: target/book

  list-stages:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      stages: ${{ steps.list.outputs.stages }}
    steps:
      - uses: actions/checkout@v5
      - id: list
        run: |
          source tests/scripts/stages.sh
          stages=$(jq --null-input --compact-output '$ARGS.positional' --args "${FULL_STAGES[@]}" "${RELEASE_STAGES[@]}")
          echo "stages=$stages" >>"$GITHUB_OUTPUT"

  stage:
    needs: list-stages
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.list-stages.outputs.stages) }}
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95.0-bookworm
      options: --init --shm-size=1g
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          # `upgrade` builds an earlier commit, so it needs the whole history.
          fetch-depth: ${{ matrix.stage == 'upgrade' && '0' || '1' }}
      - run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      # Reuses the cache of `test`. One cache for each stage would exceed the repository's quota.
      - uses: actions/cache/restore@v6
        with:
          path: |
            /usr/local/cargo/registry
            /var/cache/outbox-tests/tools
          key: tests-${{ env.RUSTUP_TOOLCHAIN }}-${{ hashFiles('Cargo.lock', 'tests/scripts/*.sh') }}
          restore-keys: tests-${{ env.RUSTUP_TOOLCHAIN }}-
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-version: 2.3.3-0
          init-shell: none
      - run: tests/run "$STAGE"
        env:
          STAGE: ${{ matrix.stage }}

  minimum-rust:
    runs-on: ubuntu-24.04
    container: rust:1.95.0-bookworm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          cargo "+$version" check --workspace --all-features --locked

  sqlite:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-15, windows-2025]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 90
    defaults:
      run:
        shell: bash
    steps:
      # The tests compare files byte by byte.
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v5
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --no-self-update
      - if: runner.os == 'macOS'
        run: cargo test --locked --no-fail-fast
      # The integration tests and some examples require Unix signals.
      - if: runner.os == 'Windows'
        run: >-
          cargo test --locked --no-fail-fast --tests -p outbox-runtime -p testing -p quickstart
          --features quickstart/dashboard,quickstart/mysql,quickstart/postgres
      - run: cargo run --locked -p quickstart

  guide:
    if: github.event_name == 'push'
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - id: deploy
        uses: actions/deploy-pages@v5
