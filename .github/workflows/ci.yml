name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

# Apart from Python, these jobs need only what the runner's image has: Docker with Compose, curl and dig
# (images/ubuntu/Ubuntu2404-Readme.md in actions/runner-images). The rest of .ci/run needs Debian and micromamba.
jobs:
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: scripts/test

  containers:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: scripts/test -m "docker and gate and not long" conformance/containers conformance/test_example.py

  platforms:
    runs-on: ${{ matrix.os }}
    timeout-minutes: 15
    strategy:
      fail-fast: false
      matrix:
        os: [windows-latest, macos-latest]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip install --only-binary ":all:" ".[pytest]"
      - run: python conformance/windows/smoke.py
