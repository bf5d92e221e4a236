# Once ci.yaml and `make test-release` have passed, a tag `v1.2.3` publishes the image, the chart and both Python packages of that commit, signed by this workflow's identity.
# The manual is attached to the tag's release. The job `build` makes and checks all of them first, and later jobs only upload its files.
# It needs the repository variable REGISTRY, such as registry.example/team, the secrets REGISTRY_USERNAME and REGISTRY_PASSWORD, and a trusted publisher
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
    uses: ./.github/workflows/make.yaml
    permissions: { contents: read }
    with:
      target: test-release
      python: "3.14"
      timeout-minutes: 60

  build:
    needs: test-release
    runs-on: ubuntu-24.04
    timeout-minutes: 60 # the arm64 image is built under emulation
    permissions: { contents: read }
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - name: The tag is the version, and the registry is set
        run: |
          grep -qx "__version__ = \"${GITHUB_REF_NAME#v}\"" trimtab/_version.py
          : "${REGISTRY:?set this variable on the repository}"
      - name: Packages
        run: |
          tools=$RUNNER_TEMP/release-tools
          python3 -m venv "$tools"
          "$tools/bin/pip" install --require-hashes --only-binary :all: --requirement hack/constraints/release.txt
          for project in trimtab .; do
            "$tools/bin/pyproject-build" --no-isolation --outdir out/packages "$project" # the sdist, and a wheel from it
          done
          "$tools/bin/twine" check --strict out/packages/*
      - name: Manual
        run: |
          make docs SITE=build/trimtab-manual
          tar -czf out/trimtab-manual.tar.gz -C build trimtab-manual
      - name: Image
        run: |
          sudo apt-get update -qq && sudo apt-get install -y -qq qemu-user-static
          docker buildx create --use
          docker buildx build --pull --platform linux/amd64,linux/arm64 --output type=oci,dest=out/image.tar .
          for arch in amd64 arm64; do
            docker buildx build --platform "linux/$arch" --load --tag "trimtab:$arch" . # from the cache
            docker run --rm --platform "linux/$arch" "trimtab:$arch" version
          done
      - name: Chart # last, because it edits manifests that the packages and the image also contain
        run: |
          sed -i "s|newName: trimtab|newName: $REGISTRY/trimtab|" manifests/base/kustomization.yaml
          sed -i "s|runbook_url: |&$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/|" manifests/components/monitoring/prometheusrule.yaml
          helm package charts/trimtab --destination out
          helm lint --strict out/trimtab-*.tgz
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with: { name: release, path: out, if-no-files-found: error }

  image-and-chart:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    environment: release
    permissions: { id-token: write }
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { name: release, path: out }
      - uses: sigstore/cosign-installer@6f9f17788090df1f26f669e9d70d6ae9567deba6 # v4.1.2
      - name: Log in
        env:
          USERNAME: ${{ secrets.REGISTRY_USERNAME }}
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          for program in docker "helm registry"; do
            $program login "${REGISTRY%%/*}" --username "$USERNAME" --password-stdin <<< "$PASSWORD"
          done
      - name: Publish the image
        run: |
          skopeo copy --all --authfile ~/.docker/config.json --digestfile digest \
            oci-archive:out/image.tar "docker://$REGISTRY/trimtab:${GITHUB_REF_NAME#v}"
          cosign sign --yes --recursive "$REGISTRY/trimtab@$(cat digest)"
      - name: Publish the chart
        run: |
          helm push out/trimtab-*.tgz "oci://$REGISTRY/charts" 2>&1 | tee pushed
          cosign sign --yes "$REGISTRY/charts/trimtab@$(awk '$1 == "Digest:" { print $2 }' pushed)"

  packages:
    needs: image-and-chart
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    environment: release
    permissions: { id-token: write }
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { name: release, path: out }
      - uses: pypa/gh-action-pypi-publish@dc37677b2e1c63e2034f94d8a5b11f265b73ba33 # v1.14.2, which also signs them
        with: { packages-dir: out/packages }

  manual:
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions: { contents: write }
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { name: release, path: out }
      - name: Publish the manual
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release view "$GITHUB_REF_NAME" || gh release create "$GITHUB_REF_NAME" --verify-tag --notes "See CHANGELOG.md."
          gh release upload "$GITHUB_REF_NAME" out/trimtab-manual.tar.gz --clobber
