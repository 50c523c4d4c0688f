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
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        target: [test, lint]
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
          python-version: "3.11"
      - run: make ${{ matrix.target }}
