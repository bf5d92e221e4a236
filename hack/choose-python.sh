#!/usr/bin/env bash
# Print the distribution's Python if Trimtab supports it, and otherwise `python3`. As root with apt, install it and venv.
# usage: hack/choose-python.sh [DISTRIBUTION_PYTHON]
set -euo pipefail
python=${1:-/usr/bin/python3}

is_supported() { "$python" -c 'import sys; sys.exit(not (3, 11) <= sys.version_info[:2] <= (3, 14))' 2>/dev/null; }
is_usable() { is_supported && "$python" -c 'import ensurepip, venv' 2>/dev/null; }

install_python() {
    command -v apt-get >/dev/null && [ "$(id -u)" = 0 ] || return
    echo "trimtab: installing python3-venv from the distribution's packages"
    apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends python3-venv
}

if ! is_usable && { [ ! -e "$python" ] || is_supported; }; then
    install_python >&2 || true
fi
if is_usable; then
    echo "$python"
else
    echo "trimtab: $python is not Python 3.11 to 3.14 with venv; using python3 from the PATH" >&2
    echo python3
fi
