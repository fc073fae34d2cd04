name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the upgrade tests check out earlier releases
          persist-credentials: false
      - name: Pull the Dockerfile's base image
        run: docker pull "$(sed -n 's/^ARG BASE_IMAGE=//p' Dockerfile)"
      # Root installs the programs that the tests need, and gives each test process its own network namespace.
      - name: Run the tests
        run: sudo bash .ci/run
