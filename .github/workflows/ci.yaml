# Runs the checks and every test tier, as `.ci/run` does on a developer's machine.
name: ci
on:
  push:
    branches: [main]
  pull_request:
permissions: {}
defaults: { run: { shell: bash } }

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    permissions: { contents: read }
    # As root on Debian, hack/tools.sh installs Prometheus, Redis and the other system packages itself.
    container:
      image: debian:12
      options: --init
      volumes: ["/usr/share/miniconda:/usr/share/miniconda"] # the runner's conda, for `make cluster`
    steps:
      - name: Install the prerequisites
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends ca-certificates curl gcc git libc6-dev make openssl python3 python3-venv
          echo /usr/share/miniconda/condabin >> "$GITHUB_PATH"
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - name: Run the checks and all tests
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          .ci/run
