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
          - { target: check, python: "3.14" }
          - { target: docs, python: "3.14" }
          - { target: test, python: "3.14" }
          - { target: test, python: "3.15" }
          - { target: test-slow, python: "3.14" }
          - { target: test-integration, python: "3.14" } # the image's version
          - { target: test-cluster, python: "3.14", shard: 1/2 }
          - { target: test-cluster, python: "3.14", shard: 2/2 }
          - { target: test-servers, python: "3.14" }
          - { target: test-realtime, python: "3.14" }
    uses: ./.github/workflows/make.yaml
    permissions: { contents: read }
    with:
      target: ${{ matrix.target }}
      python: ${{ matrix.python }}
      shard: ${{ matrix.shard || '1/1' }}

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
