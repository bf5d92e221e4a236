"""The lab's port reservations, which keep the servers of concurrent tests apart."""

import subprocess
import sys

import pytest

from lab.ports import can_bind, free_port

pytestmark = pytest.mark.integration

RESERVE = """
import random, sys
random.seed(0)  # every such process tries the same ports
from lab.ports import free_port
print(*(free_port() for _ in range(50)), flush=True)
sys.stdin.read()
"""


def reserving_process():
    return subprocess.Popen([sys.executable, "-c", RESERVE], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def test_ports_differ_and_can_be_bound():
    ports = [free_port() for _ in range(20)]
    assert len(set(ports)) == len(ports)
    assert all(can_bind("127.0.0.1", port) for port in ports)


def test_concurrent_processes_get_different_ports():
    with reserving_process() as one, reserving_process() as other:
        ports = one.stdout.readline().split() + other.stdout.readline().split()
    assert len(set(ports)) == 100
