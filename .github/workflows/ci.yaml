# Runs the checks and each test tier but `release` as jobs of their own, and builds the image. `release.yaml` waits for all of them.
name: ci
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
permissions: {}
defaults: { run: { shell: bash } }

jobs:
  make:
    name: make ${{ matrix.target }}${{ matrix.shard && format(' {0}', matrix.shard) }} (${{ matrix.python }})
    strategy:
      fail-fast: false
      matrix:
        include:
          - { target: check, python: "3.11" }
          - { target: docs, python: "3.11" }
          - { target: test-client, python: "3.10" }
          - { target: test, python: "3.11" }
          - { target: test, python: "3.12" }
          - { target: test, python: "3.13" }
          - { target: test, python: "3.14" }
          - { target: test-slow, python: "3.11" }
          - { target: test-integration, python: "3.13" } # the image's version
          - { target: test-cluster, python: "3.11", shard: 1/2 }
          - { target: test-cluster, python: "3.11", shard: 2/2 }
          - { target: test-servers, python: "3.11" }
          - { target: test-realtime, python: "3.11" }
    runs-on: ubuntu-24.04
    timeout-minutes: 45 # only ends a job that hangs: all tiers together take about this long on two cores
    permissions: { contents: read }
    # As root on Debian, hack/tools.sh installs Prometheus, Redis and the other system packages itself.
    container:
      image: python:${{ matrix.python }}-slim-bookworm
      options: --init
      volumes: ["/usr/share/miniconda:/usr/share/miniconda"] # the runner's conda, for `make cluster`
    steps:
      - name: Install the prerequisites
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends ca-certificates curl gcc git libc6-dev make openssl
          echo /usr/share/miniconda/condabin >> "$GITHUB_PATH"
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - name: Run make ${{ matrix.target }}
        env:
          NO_SKIPS: "1"
          TARGET: ${{ matrix.target }}
          PYTEST_ARGS: --shard=${{ matrix.shard || '1/1' }}
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          make "$TARGET"

  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions: { contents: read }
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - name: Build the image
        run: docker build --pull --tag trimtab .
      - name: Check that it starts
        run: docker run --rm --network none trimtab version
