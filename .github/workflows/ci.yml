# The core suite and the linters. `.ci/run` also runs the system suite, which needs root for Slurm.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04]
        target: [test, lint]
        python: [""] # the version in .python-version
        include:
          # Only ARM hardware tests the ordering of shared memory; an emulator has that of its host.
          - runner: ubuntu-24.04-arm
            target: test
          # The oldest supported Python, which most centers' modules and vendors' containers have.
          - runner: ubuntu-24.04
            target: test
            python: "3.12"
    env:
      # The runner has no GPU, so it needs none of the CUDA libraries that come with PyPI's torch.
      PIP_ARGS: --no-cache-dir --extra-index-url https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # Some tests read earlier releases from the history.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          python-version-file: .python-version
      - run: make ${{ matrix.target }} PYTHON3=python
