name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suites:
    name: ${{ matrix.suites }}
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    strategy:
      fail-fast: false
      matrix:
        # A suite that uses another one's files shares its job.
        suites:
          - lint types docs test-fresh test-rest
          - test-slow
          - test-builder test-tflite-runtime
          - test-arm test-executors test-wheel
          - test-torch test-converters
          - test-containers test-kubernetes
          - test-ansible
          - test-packages
          - test-acceptance
    steps:
      - uses: actions/checkout@v5
        with:
          # The slow tests run the code of released commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      # The Kubernetes, converter and wheel tests install their programs with micromamba.
      - uses: mamba-org/setup-micromamba@v2
      # The suites need about 30 GB, and a runner guarantees only 14.
      - run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /opt/hostedtoolcache/CodeQL
      # The Ansible tests and the emulated ARM systems need root.
      - run: sudo env "PATH=$PATH" make test-all SUITES="$SUITES"
        env:
          SUITES: ${{ matrix.suites }}
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: test-all-${{ strategy.job-index }}
          path: runs/test-all*

  bench:
    name: Benchmark limits
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          # A benchmark's baseline is a released commit.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: sudo .ci/packages
      # The benchmark of timers needs this user's systemd.
      - run: sudo loginctl enable-linger "$USER"
      - run: XDG_RUNTIME_DIR="/run/user/$UID" make bench

  arm64:
    name: Native arm64
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: sudo .ci/packages
      - run: make test-long demo

  coverage:
    name: Branch coverage
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: sudo .ci/packages
      - run: make coverage

  mutants:
    name: Mutation tests
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make mutants
