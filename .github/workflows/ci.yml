name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

# These jobs need only what the runner's image has: Python 3.12, Docker with Compose, curl and dig
# (images/ubuntu/Ubuntu2404-Readme.md in actions/runner-images). The rest of .ci/run needs Debian and micromamba.
jobs:
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: scripts/test

  containers:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: scripts/test -m "docker and not long" conformance/containers conformance/example
