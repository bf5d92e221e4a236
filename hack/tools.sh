#!/usr/bin/env bash
# Make sure that prometheus and redis-server are installed; on Debian or Ubuntu as root, install them.
# Any other user is told how to: this script never calls sudo.
# `tests` adds a C compiler, for Redis in virtual time. `integration` adds libfaketime, for skewed clocks, and chromium,
# for the dashboard. Tests that need one of these three are skipped where it cannot be installed.
# `vllm` adds libnuma, which vLLM's CPU build links to.
# `nginx` adds nginx, which the benchmark on real models compares with.
# `lint` installs only luacheck, for the Lua filters of the gateway.
# Daemons that the packages start by themselves are left alone: ours run on free loopback ports.
set -euo pipefail
missing=()
if [ "${1:-}" = lint ]; then
    command -v luacheck >/dev/null || missing+=(lua-check)
else
    command -v prometheus >/dev/null || missing+=(prometheus)
    command -v redis-server >/dev/null || missing+=(redis-server)
fi
extra=()
case "${1:-}" in
tests)
    cc -E -include time.h -x c /dev/null >/dev/null 2>&1 || extra+=(gcc libc6-dev)
    ;;
integration)
    compgen -G '/usr/l*/*/faketime/libfaketimeMT.so.1' >/dev/null || extra+=(faketime)
    command -v chromium >/dev/null || extra+=(chromium)
    ;;
vllm)
    PATH=$PATH:/sbin ldconfig -p | grep libnuma.so.1 >/dev/null || missing+=(libnuma1)
    ;;
nginx)
    PATH=$PATH:/usr/sbin command -v nginx >/dev/null || missing+=(nginx)
    ;;
esac
if [ ${#extra[@]} -gt 0 ]; then
    if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
        missing+=("${extra[@]}")
    else
        echo "trimtab: no ${extra[*]} (Debian, Ubuntu: apt-get install ${extra[*]}): the tests that need it will be skipped" >&2
    fi
fi
[ ${#missing[@]} -eq 0 ] && exit 0

if ! command -v apt-get >/dev/null; then
    echo "trimtab: missing ${missing[*]}. Install with your package manager or into your PATH, then run this again." >&2
    exit 1
fi
if [ "$(id -u)" != 0 ]; then
    echo "trimtab: missing ${missing[*]}. Install with this command, then run this again:" >&2
    echo "    sudo apt-get update && sudo apt-get install --no-install-recommends ${missing[*]}" >&2
    exit 1
fi
echo "trimtab: installing ${missing[*]} from the distribution's packages"
apt-get update -qq
DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
