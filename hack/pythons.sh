#!/usr/bin/env bash
# Install the oldest and the newest supported Python from conda-forge into the user's cache, each with uv.
set -euo pipefail
target=${XDG_CACHE_HOME:-$HOME/.cache}/trimtab/pythons

for version in 3.11 3.14; do
    prefix=$target/$version
    [[ -e $prefix/.ready ]] && continue
    if ! installer=$(type -P micromamba || type -P mamba || type -P conda); then
        echo "pythons: no micromamba, mamba or conda on PATH. Install one of them and run this again" >&2
        exit 1
    fi
    rm -rf "$prefix"
    "$installer" create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "python=$version" uv
    touch "$prefix/.ready" # last, so that an interrupted installation is redone
done
echo "pythons: ready in $target"
