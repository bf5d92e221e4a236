#!/usr/bin/env bash
# Run a command in new network, mount, PID, IPC and UTS namespaces. usage: isolate.sh STATE_FOLDER COMMAND...
#
# The network has no link to the outside, kernel settings and cgroups are read-only, and what a node writes to /run and
# /var goes to STATE_FOLDER. When the command or the caller ends, the kernel kills every process in the namespaces.
set -euo pipefail
if [ $$ != 1 ]; then
    exec setpriv --pdeathsig KILL unshare --net --mount --pid --ipc --uts --mount-proc --kill-child "$0" "$@"
fi
state=$1
shift

mount --make-rprivate /
for path in /run /var/lib /var/log; do
    mkdir -p "$state$path"
    mount --bind "$state$path" "$path"
done

for path in $(findmnt --submounts --noheadings --list --output TARGET /sys/fs/cgroup); do
    mount -o remount,bind,ro "$path"
done
mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net # stays writable, because it belongs to the new network namespace
mount -o remount,bind,ro /proc/sys
# The kubelet exits unless it finds or can set these values, so it gets copies.
for setting in kernel/panic=10 kernel/panic_on_oops=1 vm/overcommit_memory=1 vm/panic_on_oom=0; do
    copy=$(mktemp -p "$state")
    echo "${setting#*=}" >"$copy"
    mount --bind "$copy" "/proc/sys/${setting%=*}"
done
mount --make-rshared / # for the pods' volumes; the host's mounts are no longer peers of these

hostname node
ip link set lo up
ip link add cni0 type bridge
ip address add 10.244.0.1/24 dev cni0
ip link set cni0 up
ip route add default dev cni0 # a ClusterIP needs a route before kube-proxy's rules can rewrite it
echo 1 >/proc/sys/net/ipv4/ip_forward

# No exec: as PID 1, this shell reaps the orphans of container shims.
"$@" || exit
