"""A network namespace whose test hosts can lose packets, with the kernel's own TCP at both ends.

Everything listens on `OWN_ADDRESS`. A packet to a test host enters a TUN device, and returns with its two addresses
swapped, unless it is lost. The namespace has no route to anything else.
"""

import ctypes
import fcntl
import os
import socket
import struct
import threading
from dataclasses import dataclass, field
from pathlib import Path

from lab.process import LabError

OWN_ADDRESS = "10.77.0.1"
_NETMASK = "255.255.0.0"
_DEVICE = b"far"
_CLONE_NEWNET = 0x40000000
_CLONE_NEWUSER = 0x10000000
_TUNSETIFF = 0x400454CA
_TUN_WITHOUT_PACKET_INFO = 0x1001
_SIOCSIFFLAGS = 0x8914
_SIOCSIFADDR = 0x8916
_SIOCSIFNETMASK = 0x891C
_UP_AND_RUNNING = 0x41
_PLAIN_IPV4_HEADER = 0x45
_SYN = 0x02
_MAX_PACKET_BYTES = 2000


@dataclass
class Host:
    """A test host, and the faults of its link.

    Attributes:
        is_cut: whether every packet is lost, as when the host has vanished.
        loses_first_syn: whether the first packet of each connection is lost.
    """

    address: str
    is_cut: bool = False
    loses_first_syn: bool = False
    _connections: set[bytes] = field(default_factory=set)

    def carry(self, packet: bytes) -> bool:
        """Take a TCP packet, and return whether it arrives."""
        ports = packet[20:24]
        if self.loses_first_syn and packet[33] == _SYN and ports not in self._connections:
            self._connections.add(ports)
            return False
        return not self.is_cut


class FaultyNetwork:
    """Moves this process into a new network namespace, for good. Create it before any thread.

    Raises:
        LabError: the system allows no such namespace.
    """

    def __init__(self) -> None:
        self._hosts: dict[bytes, Host] = {}
        try:
            _enter_namespace()
            self._device = _create_device()
        except OSError as error:
            raise LabError(f"no network namespace with a TUN device is available: {error}") from error
        threading.Thread(target=self._reflect_packets, daemon=True).start()

    def add_host(self) -> Host:
        """Return a new test host, at which every port of `OWN_ADDRESS` can be reached."""
        host = Host(f"10.77.{len(self._hosts) + 1}.1")
        self._hosts[socket.inet_aton(host.address)] = host
        return host

    def _reflect_packets(self) -> None:
        while True:
            packet = os.read(self._device, _MAX_PACKET_BYTES)
            source = packet[12:16]
            destination = packet[16:20]
            is_tcp = packet[0] == _PLAIN_IPV4_HEADER and packet[9] == socket.IPPROTO_TCP
            if is_tcp and destination in self._hosts and self._hosts[destination].carry(packet):
                os.write(self._device, packet[:12] + destination + source + packet[20:])


def _enter_namespace() -> None:
    user = os.getuid()
    group = os.getgid()
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET | (_CLONE_NEWUSER if user else 0)):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    if user:
        for name, text in (("setgroups", "deny"), ("uid_map", f"0 {user} 1"), ("gid_map", f"0 {group} 1")):
            Path("/proc/self", name).write_text(text, encoding="ascii")


def _create_device() -> int:
    """Bring up loopback and a TUN device, and return the latter's file descriptor."""
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", _DEVICE, _TUN_WITHOUT_PACKET_INFO))
    with socket.socket() as control:
        for request, address in ((_SIOCSIFADDR, OWN_ADDRESS), (_SIOCSIFNETMASK, _NETMASK)):
            fcntl.ioctl(
                control, request, struct.pack("16sH2x4s16x", _DEVICE, socket.AF_INET, socket.inet_aton(address))
            )
        for name in (b"lo", _DEVICE):
            fcntl.ioctl(control, _SIOCSIFFLAGS, struct.pack("16sH22x", name, _UP_AND_RUNNING))
    return device
