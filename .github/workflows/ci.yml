name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # A change passes the gate. The whole check runs nightly, one part on each runner, so that a disk holds only that part's builds.
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(contains(fromJSON('["push", "pull_request"]'), github.event_name) && '["gate"]' || '["gate", "long", "release", "compute"]') }}
    container:
      image: rust:1.100-bookworm
      # The tests of clusters and functions create namespaces.
      options: --privileged --init
      volumes: ["/usr/local/lib/android:/unused-toolchains/android", "/usr/share/dotnet:/unused-toolchains/dotnet"]
    env:
      # Incremental data would take space on the disk and in the cache.
      CARGO_INCREMENTAL: 0
    steps:
      - name: Free the disk space of the runner's Android and .NET toolchains
        run: find /unused-toolchains -mindepth 2 -delete
      # The upgrade run builds the previous release from the history, and the gate looks there for changes of `compute`.
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: actions/setup-java@v6
        with:
          distribution: temurin
          java-version: 25
      - uses: stCarolas/setup-maven@v5
        with:
          maven-version: 3.10.3
      - uses: actions/setup-go@v7
        with:
          go-version-file: tests/e2e/go/go.mod
      # Without micromamba, the tests that need Helm, Docker Compose or RabbitMQ are skipped.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      # The builds of actions/setup-python need a newer C library than this container has.
      - name: Install Python
        run: |
          micromamba create -y -q -p /opt/python -c conda-forge "python=$(cat .python-version)"
          echo /opt/python/bin >> "$GITHUB_PATH"
      # The build directory is of use only together with the copy of the sources beside it.
      - uses: actions/cache@v6
        with:
          path: |
            ~/.cache/hulse-ci
            /usr/local/cargo/registry
          key: ${{ matrix.part }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'compute/Cargo.lock', 'compute/Cargo.toml') }}
          restore-keys: ${{ matrix.part }}-
      # The cache may hold results of this commit, but each night is to try new seeds.
      - run: bash .ci/run --again ${{ matrix.part }}

  # A new advisory can fail an unchanged commit, so this check is not part of .ci/run.
  advisories:
    runs-on: ubuntu-latest
    strategy:
      matrix:
        manifest: [Cargo.toml, compute/Cargo.toml]
    steps:
      - uses: actions/checkout@v7
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
          manifest-path: ${{ matrix.manifest }}
