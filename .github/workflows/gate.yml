name: Gate

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  gate:
    name: ${{ matrix.stage }}
    strategy:
      fail-fast: false
      matrix:
        stage: [short, lint, lib, mount, client, csi, soak]
    runs-on: ubuntu-24.04
    # scripts/test ends itself before this limit, and then still prints its summary.
    timeout-minutes: 100
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # The cache has the stage's compiled dependencies and its tools. .ci/github names the version of Rust.
      - uses: actions/cache@v6
        with:
          path: |
            ~/.cargo/registry
            target
          key: ubuntu-24.04-${{ matrix.stage }}-${{ hashFiles('Cargo.*', 'client/Cargo.*', '.ci/github', '.ci/tool-versions.sh', '.ci/requirements.txt', 'csi/*/requirements.txt') }}
      - run: .ci/github gate ${{ matrix.stage }}
