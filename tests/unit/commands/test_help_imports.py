"""Printing the help calls no server, so it must not spend its time on importing their clients."""

import subprocess
import sys

import pytest

CLIENTS = {"aiohttp", "kubernetes", "prometheus_api_client", "redis", "requests"}


@pytest.mark.parametrize("command", ["", "run", "serve"])
def test_help_imports_no_client_library(command):
    argv = [sys.executable, "-X", "importtime", "-m", "controller", *command.split(), "--help"]
    modules = set(subprocess.run(argv, capture_output=True, text=True, check=True).stderr.split())
    assert "argparse" in modules
    assert not modules & CLIENTS
