name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  all:
    name: Every suite
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      # The Kubernetes and converter tests install their programs with micromamba.
      - uses: mamba-org/setup-micromamba@v2
      # The suites need about 30 GB, and a runner guarantees only 14.
      - run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /opt/hostedtoolcache/CodeQL
      # The Ansible tests and the emulated ARM systems need root.
      - run: sudo env "PATH=$PATH" make test-all
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: test-all
          path: runs/test-all*

  bench:
    name: Benchmark limits
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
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
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make mutants
