#!/usr/bin/env bash
# Build stand-ins for the images that would come from a registry. usage: base-images.sh WORK_FOLDER ENVOY_BINARY DEPENDENCIES
# images.py points buildah at its own storage, and runs this again whenever the script or a program changes.
set -euo pipefail
work=$1 envoy=$2 dependencies=$3

commit_layer() { # PARENT FOLDER NAME ENTRYPOINT [SETTING...]
    local container
    container=$(buildah from --pull-never "$1")
    buildah add --quiet "$container" "$2" /
    buildah config --env PATH=/usr/local/bin:/bin --entrypoint "$4" "${@:5}" "$container"
    buildah commit --quiet --rm "$container" "$3"
}

# BusyBox and this machine's glibc. The image also serves as the pods' sandbox, which only has to sleep.
mkdir -p "$work"/sandbox/{bin,etc,root}
mkdir -m 1777 "$work/sandbox/tmp"
echo 'root:x:0:0::/root:/bin/sh' >"$work/sandbox/etc/passwd"
cp "$(command -v busybox)" "$work/sandbox/bin/"
for applet in $(busybox --list | grep -vx busybox); do
    ln -s busybox "$work/sandbox/bin/$applet"
done
libc=$(ldd /bin/sh | awk '/libc\.so/ { print $3 }')
loader=$(ldd /bin/sh | awk '/ld-linux/ { print $1 }')
cp --parents --dereference "$loader" "${libc%/*}"/lib{c,dl,m,pthread,resolv,rt,util}.so.? "$work/sandbox"
commit_layer scratch "$work/sandbox" localhost/sandbox:e2e '["/bin/sleep", "infinity"]'

prefix=$work/python/usr/local
micromamba create --yes --quiet --always-copy --prefix "$prefix" --relocate-prefix /usr/local \
    --override-channels --channel conda-forge python=3.14 pip
rm -rf "${prefix:?}"/{conda-meta,include,man,share}
"$prefix/bin/python" -m compileall -qq -s "$work/python" -p / "$prefix/lib/python3.14" # pods start faster
commit_layer localhost/sandbox:e2e "$work/python" localhost/python:e2e '[]'

# The user and the working directory are those of Envoy's distroless image.
install -D "$envoy" "$work/envoy/usr/local/bin/envoy"
commit_layer localhost/sandbox:e2e "$work/envoy" localhost/envoy:e2e '["/usr/local/bin/envoy"]' --user 65532 --workingdir /home/nonroot

# Prometheus and Redis, each with the libraries that it loads from the conda prefix.
for program in prometheus redis-server; do
    prefix=$work/$program/usr/local
    install -D -t "$prefix/bin" "$dependencies/bin/$program"
    for library in $(ldd "$dependencies/bin/$program" | awk -v prefix="$dependencies/" 'index($3, prefix) == 1 { print $3 }'); do
        install -D -t "$prefix/lib" "$library"
    done
    commit_layer localhost/sandbox:e2e "$work/$program" "localhost/$program:e2e" "[\"/usr/local/bin/$program\"]"
done
