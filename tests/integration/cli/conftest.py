"""Commands run inside the test process: half a second of imports is paid once, not by each test."""

from dataclasses import dataclass

import pytest
from support.eventually import PATIENCE_SECONDS
from support.refusing import refusing_socket

from trimtab_controller.cli import main


@dataclass(frozen=True)
class Done:
    returncode: int
    stdout: str
    stderr: str


@pytest.fixture
def refusing_address():
    with refusing_socket() as address:
        yield address


@pytest.fixture
def command(capsys, monkeypatch, refusing_address):
    """Runs one command as `trimtab ...` would; more keywords are variables of its environment."""
    # The default URLs would reach whatever runs on this machine.
    monkeypatch.setenv("TRIMTAB_PROMETHEUS_URL", f"http://{refusing_address}")
    monkeypatch.setenv("TRIMTAB_REDIS_URL", f"redis://{refusing_address}")
    for system in ("PROMETHEUS", "REDIS", "KUBERNETES"):
        monkeypatch.setenv(f"TRIMTAB_{system}_TIMEOUT_SECONDS", str(PATIENCE_SECONDS))

    def run(*arguments, **environ):
        for name, value in environ.items():
            monkeypatch.setenv(name, str(value))
        try:
            code = main([str(argument) for argument in arguments])
        except SystemExit as error:  # argparse's way
            code = error.code
        said = capsys.readouterr()
        return Done(code, said.out, said.err)

    return run
