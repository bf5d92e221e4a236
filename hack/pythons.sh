#!/usr/bin/env bash
# Install Pythons from conda-forge into the user's cache, each with uv, and print their paths.
# usage: hack/pythons.sh VERSION...
set -euo pipefail
target=${XDG_CACHE_HOME:-$HOME/.cache}/trimtab/pythons

install() { # VERSION PREFIX
    local installer
    if ! installer=$(type -P micromamba || type -P mamba || type -P conda); then
        echo "pythons: installing Python $1 needs micromamba, mamba or conda on the PATH" >&2
        exit 1
    fi
    echo "pythons: installing Python $1 from conda-forge into $2"
    rm -rf "$2"
    "$installer" create --yes --quiet --prefix "$2" --override-channels --channel conda-forge "python=$1" uv
    touch "$2/.ready" # last, so that an interrupted installation is redone
}

# Concurrent runs wait for the first one, and then find the installation complete.
mkdir -p "$target"
if command -v flock >/dev/null; then
    exec 9>"$target/lock"
    flock 9
fi
for version in "$@"; do
    prefix=$target/$version
    [[ -e $prefix/.ready ]] || install "$version" "$prefix" >&2
    echo "$prefix/bin/python"
done
