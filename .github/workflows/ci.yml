# Runs the make targets of tests/SUITES.md and docs/guides/releases.md. It publishes nothing: the files of a release are
# attached to the run, and the images are only built and tried.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "23 2 * * 1,4"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # Each job builds once, so incremental compilation only costs time and disk space.
  CARGO_INCREMENTAL: "0"
  # A panic still names its line.
  CARGO_PROFILE_DEV_DEBUG: "false"
  PIP_DISABLE_PIP_VERSION_CHECK: "1"

jobs:
  tests:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    # `make test-slow` runs its suites one after the other, and a runner may have only two cores.
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        target: [check, check-advisories, check-macos, test, test-slow, test-containers, test-compose]
        part: [""]
    steps: &test-steps
      - uses: actions/checkout@v6
        with:
          # The test of upgrades builds the last release from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/free-disk
      - uses: ./.github/actions/set-up
      - name: Install the programs that tests use
        run: |
          sudo env "PATH=$PATH" .ci/packages
          sudo apt-get install --yes --no-install-recommends docker-compose python3-setuptools busybox-static podman catatonit
      - name: Start Kubernetes
        if: matrix.part == 'kubernetes'
        run: |
          make target/helm-env/.installed
          echo "$PWD/target/helm-env/bin" >>"$GITHUB_PATH"
          export KUBECONFIG=$RUNNER_TEMP/kubeconfig MOSEC_TEST_IMAGE=mosec.invalid/agent:test
          env | grep -E '^(KUBECONFIG|MOSEC_TEST_IMAGE)=' >>"$GITHUB_ENV"
          docker build --target agent --build-arg AGENT_PACKAGES='libgl1 libglib2.0-0' --tag "$MOSEC_TEST_IMAGE" .
          kind create cluster --wait 5m
          kind load docker-image "$MOSEC_TEST_IMAGE"
      - name: make ${{ matrix.target }}
        env:
          TARGET: ${{ matrix.target }}
          PART: ${{ matrix.part }}
          MOSEC_TEST_COMPOSE: docker compose
          # Programs that are built on the runner need a newer glibc than the images have.
          MOSEC_ARTIFACTS: source
        # Some tests create cgroups and network namespaces.
        run: .github/as-root make "$TARGET" PARTS="$PART"

  macos:
    name: ${{ matrix.name }} on macOS
    runs-on: macos-15
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        name: [pip, make]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/set-up
      - name: Install from the source, and serve with a script and on a cluster
        if: matrix.name == 'pip'
        run: |
          python3 -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install .
          PYTHONPATH=tests/support "$RUNNER_TEMP/venv/bin/python" tests/environments/wheels/serve.py
      - if: matrix.name == 'make'
        run: make demo DEMO_ARGS=--once
      # Tests may skip here, because a Mac lacks programs such as strace.
      - if: ${{ !cancelled() && matrix.name == 'make' }}
        run: CI=false make test --keep-going

  full:
    name: make test-full PARTS=${{ matrix.part }}
    if: github.ref_type == 'tag' || github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    # An hour for the part, and time to build.
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        target: [test-full]
        part: [requests, jobs, cluster, hosts, portable, builds, examples, models,
               behavior-1, behavior-2, behavior-3, behavior-4, compose, kubernetes]
    steps: *test-steps

  release:
    needs: full
    # Without a status function, GitHub skips each job that depends on a skipped one, even through another job.
    if: ${{ !cancelled() && (needs.full.result == 'success' || github.ref_type != 'tag') }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/free-disk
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
    if: ${{ !cancelled() && needs.release.result == 'success' }}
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

  # The suites change the Compose file, and leave out Grafana and CUDA. This job uses the files as they are.
  images:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/free-disk
      - run: make images
      - name: Start the cluster with Grafana and Alertmanager, and call a service
        env:
          COMPOSE_FILE: docker-compose.yml:docker-compose.alerts.yml
        run: |
          trap 'docker compose logs --tail=20; docker compose down --volumes' EXIT
          install -D -m 644 configs/alertmanager/alertmanager.yml alerts/alertmanager.yml
          MOSEC_COMMIT=$(git rev-parse --short=8 HEAD) docker compose up --detach
          docker compose run --rm -T mosectl deploy echo
          request() { curl --silent --show-error --fail --retry 60 --retry-delay 2 --retry-all-errors "$@"; }
          request --data 1 http://127.0.0.1:8000/inference
          request http://127.0.0.1:9093/-/ready
          request http://127.0.0.1:9090/-/ready
          request http://127.0.0.1:3000/api/dashboards/uid/mosec-overview --output /dev/null
      - name: Build the agent on the CUDA image of the manual
        if: github.event_name != 'pull_request'
        run: |
          base=$(grep --only-matching --max-count=1 'nvidia/cuda:[a-z0-9.-]*' docs/guides/install-compose.md)
          make images IMAGES=agent IMAGE_TAG=cuda IMAGE_ARGS="--build-arg AGENT_IMAGE=$base --build-arg AGENT_PACKAGES=g++"
