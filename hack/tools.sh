#!/usr/bin/env bash
# Provide the programs that a make target needs, or name all missing ones before anything is downloaded.
# usage: [CHECK_PYTHON=python3] hack/tools.sh [PURPOSE]
#
# Every purpose but `lint` needs Prometheus and Redis.
#   example      adds curl and redis-cli, for the tutorial's commands
#   tests        adds promtool, and a C compiler for Redis in virtual time
#   integration  adds libfaketime, chromium and nginx; their tests are skipped where they cannot be installed
#   vllm         adds libnuma, which vLLM's CPU build links to
#   nginx        adds nginx, which the benchmark on real models compares with
#   lint         needs only luacheck, for the gateway's Lua filters
#
# Root installs apt's packages. Daemons that those start are left alone: ours run on free loopback ports.
# Otherwise Prometheus and Redis go into build/tools, from apt's packages or else from conda-forge.
# The Makefile has build/tools/bin at the end of its PATH. This script never calls sudo.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
purpose=${1:-}
target=$PWD/build/tools
PATH=$PATH:$target/bin

apt_programs=(prometheus promtool redis-server redis-cli)
conda_programs=(prometheus redis-server redis-cli) # conda-forge has no promtool
conda_packages=(prometheus=2.34.0 redis-server=7)
download_timeout_seconds=900 # only ends a download that hangs

has() { command -v "$1" >/dev/null; }
can_install_system_packages() { has apt-get && [ "$(id -u)" = 0 ]; }
find_conda() { type -P micromamba || type -P mamba || type -P conda; }
with_timeout() { timeout --foreground --verbose "$download_timeout_seconds" "$@"; }

server_programs=(prometheus redis-server) # those that this purpose needs
system_packages=()                        # what root will install
prerequisites=()                          # what the user has to install

list_missing_servers() {
    local program missing=""
    for program in "${server_programs[@]}"; do
        has "$program" || missing+="${missing:+ }$program"
    done
    echo "$missing"
}

has_servers() { [ -z "$(list_missing_servers)" ]; }

require() { # DESCRIPTION PACKAGE...
    if can_install_system_packages; then
        system_packages+=("${@:2}")
    elif has apt-get; then
        prerequisites+=("$1 (apt-get install ${*:2})")
    else
        prerequisites+=("$1")
    fi
}

recommend() { # PACKAGE
    if can_install_system_packages; then
        system_packages+=("$1")
    else
        echo "trimtab: no $1 (Debian, Ubuntu: apt-get install $1): the tests that need it will be skipped" >&2
    fi
}

check_python() { # PYTHON
    if ! "$1" -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null; then
        prerequisites+=("Python 3.14 or newer as '$1' (or name another with 'make PYTHON=...')")
    elif ! "$1" -c 'import ensurepip, venv' 2>/dev/null; then
        require "Python's venv module" python3-venv
    fi
}

check_purpose() {
    case $purpose in
    "") ;;
    example)
        server_programs+=(redis-cli)
        has curl || require curl curl
        ;;
    tests)
        if has promtool || has apt-get; then
            server_programs+=(promtool)
        else
            prerequisites+=("promtool, from a release of Prometheus (conda-forge does not have it)")
        fi
        cc -E -include time.h -x c /dev/null >/dev/null 2>&1 || require "a C compiler" gcc libc6-dev
        ;;
    integration)
        compgen -G '/usr/l*/*/faketime/libfaketimeMT.so.1' >/dev/null || recommend faketime
        has chromium || recommend chromium
        PATH=$PATH:/usr/sbin has nginx || recommend nginx
        ;;
    vllm) PATH=$PATH:/sbin ldconfig -p | grep libnuma.so.1 >/dev/null || require libnuma libnuma1 ;;
    nginx) PATH=$PATH:/usr/sbin has nginx || require nginx nginx ;;
    lint)
        server_programs=()
        has luacheck || require luacheck lua-check
        ;;
    *)
        echo "trimtab: unknown purpose '$purpose'; expected example, tests, integration, vllm, nginx or lint" >&2
        exit 2
        ;;
    esac
}

check_servers() {
    has_servers && return
    if can_install_system_packages; then
        has prometheus || system_packages+=(prometheus)
        has redis-server || system_packages+=(redis-server)
    elif ! has apt-get && ! find_conda >/dev/null; then
        prerequisites+=("$(list_missing_servers) (or micromamba, mamba or conda, with which make installs them)")
    fi
}

install_system_packages() {
    echo "trimtab: installing ${system_packages[*]} from the distribution's packages"
    with_timeout apt-get update -qq
    DEBIAN_FRONTEND=noninteractive with_timeout apt-get install -y -qq --no-install-recommends "${system_packages[@]}" >/dev/null
}

# The next four functions run as conditions, where `set -e` has no effect, so each step checks its own result.

start_afresh() { rm -rf "${target:?}"/{apt,bin,files,staged} && mkdir "$target/staged"; }

# bin/ appears last, so an interrupted installation never looks complete.
publish_programs() {
    local program
    for program in "$target"/staged/*; do
        "$program" --version >"$target/log" 2>&1 || { cat "$target/log" >&2 && return 1; }
    done
    mv "$target/staged" "$target/bin"
}

# With package lists of its own, apt resolves, downloads and verifies packages for any user.
unpack_from_apt() {
    local apt=$target/apt packages=(prometheus redis-server redis-tools) archive program
    local options=(-qq -c "$apt/config" -o "Dir::State::lists=$apt/lists" -o "Dir::Cache=$apt" -o Debug::NoLocking=1)
    echo "trimtab: unpacking Prometheus and Redis from the distribution's packages into build/tools"
    start_afresh && mkdir -p "$apt"/{lists,archives}/partial || return
    # The system's hooks write to folders that belong to root.
    printf '#clear APT::Update::%s;\n' Pre-Invoke Post-Invoke Post-Invoke-Success >"$apt/config" || return
    with_timeout apt-get "${options[@]}" update || return
    if [ -n "$(apt-cache "${options[@]}" pkgnames promtool)" ]; then # a package of its own in newer distributions
        packages+=(promtool)
    fi
    # --reinstall also fetches a package that is installed, but not on the PATH.
    with_timeout apt-get "${options[@]}" install --download-only --reinstall --no-install-recommends "${packages[@]}" || return
    for archive in "$apt"/archives/*.deb; do
        dpkg-deb --extract "$archive" "$target/files" || return
    done
    for program in "${apt_programs[@]}"; do
        cat >"$target/staged/$program" <<LAUNCHER || return
#!/bin/sh
usr=\${0%/*}/../files/usr
export LD_LIBRARY_PATH="\$usr/lib/$(uname -m)-linux-gnu\${LD_LIBRARY_PATH:+:\$LD_LIBRARY_PATH}"
exec "\$usr/bin/$program" "\$@"
LAUNCHER
    done
    rm -r "$apt" && chmod +x "$target"/staged/* && publish_programs
}

install_from_conda() { # INSTALLER
    local program
    echo "trimtab: installing ${conda_packages[*]} from conda-forge into build/tools"
    start_afresh || return
    with_timeout "$1" create --yes --quiet --prefix "$target/files" --override-channels --channel conda-forge "${conda_packages[@]}" || return
    for program in "${conda_programs[@]}"; do
        ln -s "../files/bin/$program" "$target/staged/$program" || return
    done
    publish_programs
}

install_servers_into_clone() {
    local conda
    mkdir -p "$target"
    # Concurrent runs wait for the first one, and then find the folder complete.
    if has flock; then
        exec 9>"$target/lock"
        flock 9
    fi
    has_servers && return
    has apt-get && unpack_from_apt && return
    conda=$(find_conda) && install_from_conda "$conda" && has_servers && return
    echo "trimtab: cannot install $(list_missing_servers). Correct the error above, or put them on your PATH, and run this again." >&2
    exit 1
}

[ -z "${CHECK_PYTHON:-}" ] || check_python "$CHECK_PYTHON"
check_purpose
check_servers
if [ ${#prerequisites[@]} -gt 0 ]; then
    echo "trimtab: install these prerequisites, and run this again:" >&2
    printf '  - %s\n' "${prerequisites[@]}" >&2
    exit 1
fi
[ ${#system_packages[@]} -eq 0 ] || install_system_packages
has_servers || install_servers_into_clone
