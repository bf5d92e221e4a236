#!/usr/bin/env bash
# Install Valkey, RabbitMQ and the CPU builds of Ollama and llama.cpp from conda-forge into the user's cache, where
# lab/real_servers/ looks.
set -euo pipefail
pins=$(dirname "${BASH_SOURCE[0]}")/constraints/servers.txt
target=${XDG_CACHE_HOME:-$HOME/.cache}/trimtab/servers

mkdir -p "$target"
if command -v flock >/dev/null; then
    exec 9>"$target/lock"
    flock 9
fi
if ! cmp -s "$pins" "$target/installed.txt"; then
    if ! installer=$(type -P micromamba || type -P mamba || type -P conda); then
        echo "servers: no micromamba, mamba or conda on PATH. Install one of them and run this again" >&2
        exit 1
    fi
    echo "servers: installing Ollama, llama.cpp, Valkey and RabbitMQ from conda-forge (1.3 GB)"
    rm -rf "$target/env" "$target/installed.txt"
    # Each gets its own environment, because Ollama crashes if it finds llama.cpp's libggml.
    while read -r -u 3 pin; do
        "$installer" create --yes --quiet --prefix "$target/env/${pin%%=*}" --override-channels --channel conda-forge "$pin"
    done 3<"$pins"
    cp "$pins" "$target/installed.txt" # last, so that an interrupted installation is redone
fi
echo "servers: ready in $target"
