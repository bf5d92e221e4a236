#!/usr/bin/env bash
# Install what `make e2e` needs beyond `make env cluster`: a container runtime and an image builder from Debian's
# packages, and Prometheus and Redis for the pods from conda-forge (Debian's Prometheus has no Kubernetes discovery).
# Debian's promtool writes the first-day suite's history.
set -euo pipefail
if [ "$(id -u)" != 0 ]; then
    echo "e2e: run this as root: it starts a kubelet and containerd" >&2
    exit 1
fi

declare -A package_of=(
    [buildah]=buildah [busybox]=busybox-static [conntrack]=conntrack [containerd]=containerd [dnsmasq]=dnsmasq-base
    [ip]=iproute2 [iptables]=iptables [runc]=runc [/usr/lib/cni/bridge]=containernetworking-plugins
)
missing=()
for program in "${!package_of[@]}"; do
    PATH=$PATH:/usr/sbin command -v "$program" >/dev/null || missing+=("${package_of[$program]}")
done
if [ ${#missing[@]} -gt 0 ]; then
    if ! command -v apt-get >/dev/null; then
        echo "e2e: needs Debian or Ubuntu, with the packages ${missing[*]}" >&2
        exit 1
    fi
    echo "e2e: installing ${missing[*]} from the distribution's packages"
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
fi

command -v promtool >/dev/null || "$(dirname "$0")/tools.sh" tests

if ! command -v micromamba >/dev/null; then
    echo "e2e: no micromamba on PATH. Install it and run this again." >&2
    exit 1
fi
packages=(prometheus=2.34.0 redis-server=7)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/trimtab/e2e
prefix=$cache/dependencies # lab/e2e/paths.py has the same path
mkdir -p "$cache"
exec 9>"$cache/lock"
flock 9
if [ "$(cat "$prefix/packages" 2>/dev/null)" != "${packages[*]}" ]; then
    echo "e2e: installing ${packages[*]} from conda-forge"
    rm -rf "$prefix"
    micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "${packages[@]}"
    echo "${packages[*]}" >"$prefix/packages"
fi
