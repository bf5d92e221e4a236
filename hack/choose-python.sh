#!/usr/bin/env bash
# Print a Python of the given version: from the PATH, or else from conda-forge. Without either, print `python3`.
# usage: hack/choose-python.sh [VERSION], by default that of .python-version
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
version=${1:-$(<"$here/../.python-version")}

for python in python3 "python$version"; do
    if [[ $("$python" --version 2>/dev/null) == "Python $version."* ]]; then
        echo "$python"
        exit
    fi
done
"$here/pythons.sh" "$version" && exit
echo "trimtab: Python $version is not on the PATH and could not be installed; trying python3" >&2
echo python3
