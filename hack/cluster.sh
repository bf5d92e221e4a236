#!/usr/bin/env bash
# Provide a Kubernetes control plane and helm for the tests.
#
# If KUBEBUILDER_ASSETS is set, only check that folder: it belongs to the user and may be read-only.
# Otherwise install the packages in constraints/cluster.txt from conda-forge into the user's cache.
# lab/cluster/binaries.py looks in the same two places.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
pins=$root/hack/constraints/cluster.txt
crd=$root/lab/cluster/scaledobject-crd.yaml
programs=(etcd kube-apiserver kube-controller-manager kubectl helm)

missing_from() { # FOLDER PROGRAM...
    local folder=$1 program missing=""
    shift
    for program in "$@"; do
        [ -x "$folder/$program" ] || missing+="${missing:+, }$program"
    done
    echo "$missing"
}

if [ -n "${KUBEBUILDER_ASSETS:-}" ]; then
    assets=${KUBEBUILDER_ASSETS/#\~/$HOME}
    missing=$(missing_from "$assets" etcd kube-apiserver kubectl)
    if [ -n "$missing" ]; then
        echo "cluster: KUBEBUILDER_ASSETS=$KUBEBUILDER_ASSETS has no $missing; correct it, or unset it to install from conda-forge" >&2
        exit 1
    fi
    if [ ! -x "$assets/kube-controller-manager" ]; then
        echo "cluster: no kube-controller-manager in $assets; tests that need pods or an HPA will be skipped" >&2
    fi
    if [ ! -x "$assets/helm" ] && ! command -v helm >/dev/null; then
        echo "cluster: no helm in $assets or on PATH; the chart tests will be skipped" >&2
    fi
    echo "cluster: ready in $assets"
    exit 0
fi

version_of() { sed -n "s/^$1=//p" "$pins"; }
name=kubernetes-$(version_of kubernetes-server)-etcd-$(version_of etcd)-helm-$(version_of kubernetes-helm)
target=${XDG_CACHE_HOME:-$HOME/.cache}/trimtab/cluster/$name

install_programs() {
    local installer packages program
    read -r -d '' -a packages <"$pins" || true # `read` reports the end of the file as a failure
    if ! installer=$(type -P micromamba || type -P mamba || type -P conda); then
        echo "cluster: no micromamba, mamba or conda on PATH. Install one of them and run this again," >&2
        echo "or set KUBEBUILDER_ASSETS to a folder with: ${programs[*]}" >&2
        echo "(conda-forge packages: ${packages[*]})" >&2
        exit 1
    fi
    echo "cluster: installing ${packages[*]} from conda-forge"
    # The links are made last, so an interrupted installation never looks complete, and the next run starts again.
    (cd "$target" && rm -rf env "${programs[@]}")
    "$installer" create --yes --quiet --prefix "$target/env" --override-channels --channel conda-forge "${packages[@]}"
    missing=$(missing_from "$target/env/bin" "${programs[@]}")
    if [ -n "$missing" ]; then
        echo "cluster: the installed packages provide no $missing" >&2
        exit 1
    fi
    for program in "${programs[@]}"; do
        ln -s "env/bin/$program" "$target/$program"
    done
}

mkdir -p "$target"
# Concurrent runs wait for the first one, and then find the folder complete.
if command -v flock >/dev/null; then
    exec 9>"$target/lock"
    flock 9
fi
[ -z "$(missing_from "$target" "${programs[@]}")" ] || install_programs
if ! cmp -s "$crd" "$target/${crd##*/}"; then
    cp "$crd" "$target/crd.part"
    mv "$target/crd.part" "$target/${crd##*/}"
fi
echo "cluster: ready in $target"
