# Once ci.yaml and `make test-release` have passed, a tag `v1.2.3` publishes the image, the chart and both Python packages of that commit, signed by this workflow's identity.
# It needs the variable REGISTRY, such as registry.example/team, the secrets REGISTRY_USERNAME and REGISTRY_PASSWORD, and a trusted publisher
# (this file, environment `release`) for `trimtab` and `trimtab-controller` at the package index.
name: release
on:
  push:
    tags: ["v*"]
permissions: {}
defaults: { run: { shell: bash } } # a pipe fails when any part of it fails
env:
  REGISTRY: ${{ vars.REGISTRY }}

jobs:
  ci:
    uses: ./.github/workflows/ci.yaml
    permissions: { contents: read }

  test-release:
    needs: ci
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions: { contents: read }
    # As root on Debian, hack/tools.sh installs Prometheus, Redis and the other system packages itself.
    container:
      image: python:3.11-slim-bookworm
      options: --init
    steps:
      - name: Install the prerequisites
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends ca-certificates curl gcc git libc6-dev make openssl
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false, fetch-depth: 0 } # older releases run from the history
      - name: Run make test-release
        env:
          NO_SKIPS: "1"
          PIP_NO_CACHE_DIR: "1" # the runner's disk is small
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          make test-release

  image-and-chart:
    needs: test-release
    runs-on: ubuntu-24.04
    timeout-minutes: 60 # the arm64 image is built under emulation
    environment: release
    permissions: { contents: read, id-token: write }
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - uses: sigstore/cosign-installer@6f9f17788090df1f26f669e9d70d6ae9567deba6 # v4.1.2
      - name: The tag is the version
        run: grep -qx "__version__ = \"${GITHUB_REF_NAME#v}\"" trimtab/_version.py
      - name: Log in
        env:
          USERNAME: ${{ secrets.REGISTRY_USERNAME }}
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          for program in docker "helm registry"; do
            $program login "${REGISTRY%%/*}" --username "$USERNAME" --password-stdin <<< "$PASSWORD"
          done
      - name: Image
        run: |
          image=$REGISTRY/trimtab:${GITHUB_REF_NAME#v}
          sudo apt-get update -qq && sudo apt-get install -y -qq qemu-user-static
          docker buildx create --use
          docker buildx build --pull --push --platform linux/amd64,linux/arm64 --tag "$image" --metadata-file image.json .
          cosign sign --yes --recursive "$REGISTRY/trimtab@$(jq -r '."containerimage.digest"' image.json)"
      - name: Chart
        run: |
          sed -i "s|newName: trimtab|newName: $REGISTRY/trimtab|" manifests/base/kustomization.yaml
          sed -i "s|runbook_url: |&$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/|" manifests/components/monitoring/prometheusrule.yaml
          helm package charts/trimtab
      - name: Publish the chart
        run: |
          helm push trimtab-*.tgz "oci://$REGISTRY/charts" 2>&1 | tee pushed
          cosign sign --yes "$REGISTRY/charts/trimtab@$(awk '$1 == "Digest:" { print $2 }' pushed)"

  packages:
    needs: image-and-chart
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    environment: release
    permissions: { contents: read, id-token: write }
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - name: Wheels
        run: |
          python3 -m venv build
          build/bin/pip install --require-hashes --requirement hack/constraints/build.txt
          build/bin/pip wheel --no-deps --no-build-isolation --wheel-dir dist ./trimtab .
      - uses: pypa/gh-action-pypi-publish@dc37677b2e1c63e2034f94d8a5b11f265b73ba33 # v1.14.2, which also signs them
