# Runs one make target with the tools that any of them needs. `ci.yaml` and `release.yaml` run their tests through it.
name: make
on:
  workflow_call:
    inputs:
      target: { type: string, required: true }
      python: { type: string, required: true }
      shard: { type: string, default: 1/1 }
      timeout-minutes: { type: number, default: 45 } # only ends a job that hangs
permissions: {}
defaults: { run: { shell: bash } }

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.timeout-minutes }}
    permissions: { contents: read }
    # As root on Debian, hack/tools.sh installs Prometheus, Redis and the other system packages itself.
    container:
      image: python:${{ inputs.python }}-slim-bookworm
      options: --init
      # The runner's conda installs the control plane, the model servers and other Pythons.
      volumes: ["/usr/share/miniconda:/usr/share/miniconda"]
    steps:
      - name: Install the prerequisites
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends ca-certificates curl gcc git libc6-dev make openssl
          echo /usr/share/miniconda/condabin >> "$GITHUB_PATH"
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Run make ${{ inputs.target }}
        env:
          NO_SKIPS: "1"
          PIP_NO_CACHE_DIR: "1" # the runner's disk is small
          PYTHON: python3 # the container's, whatever .python-version says
          PYTEST_ARGS: --shard=${{ inputs.shard }}
          TARGET: ${{ inputs.target }}
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          git config --global --add safe.directory "$GITHUB_WORKSPACE/.git" # for the tests that clone it
          make "$TARGET"
