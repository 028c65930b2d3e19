# Runs the make targets of CONTRIBUTING.md and docs/guides/releases.md. It publishes nothing: the files of a release are
# attached to the run, and the images are only built.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # Each job builds once, so incremental compilation only costs time and disk space.
  CARGO_INCREMENTAL: "0"
  PIP_DISABLE_PIP_VERSION_CHECK: "1"

jobs:
  tests:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        target: [check, check-advisories, test, test-slow, test-compose]
    steps:
      - uses: actions/checkout@v6
        with:
          # The test of upgrades builds the last release from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/set-up
      - name: Install the programs that tests use
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends nginx openssl strace groff-base docker-compose python3-setuptools
          # Some tests create cgroups and network namespaces, so they run as root, in a clone that root does not own.
          sudo git config --system --add safe.directory '*'
      - name: make ${{ matrix.target }}
        env:
          TARGET: ${{ matrix.target }}
          MOSEC_TEST_COMPOSE: docker compose
          # Programs that are built on the runner need a newer glibc than the images have.
          MOSEC_ARTIFACTS: source
        run: sudo --preserve-env env "PATH=$PATH" make "$TARGET"

  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/set-up
      - name: Install QEMU
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends qemu-user-static
      - run: make release
      - run: make test-wheels
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: dist/release
          if-no-files-found: error
          retention-days: 14

  arm:
    needs: release
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: dist/release
      - run: make try-wheel WHEEL="$(echo dist/release/*_aarch64.whl)"

  images:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: make images
