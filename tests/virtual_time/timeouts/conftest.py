from contextlib import closing

import pytest
from support.scripted_api import ScriptedApi
from support.socket_timeouts import SocketTimeouts


@pytest.fixture(autouse=True)
def sockets(clock, monkeypatch):
    return SocketTimeouts(clock, monkeypatch)


@pytest.fixture
def api(clock):
    with closing(ScriptedApi(clock)) as server:
        yield server
