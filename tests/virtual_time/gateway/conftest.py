import asyncio
from contextlib import closing

import pytest
from support.played_envoy import PlayedEnvoy

from lab.clock import VirtualEventLoop


@pytest.fixture
def play(clock):
    """Return a function that starts a picker. The test runs as if within one callback of its event loop."""
    with closing(VirtualEventLoop(clock)) as loop:
        asyncio._set_running_loop(loop)
        yield lambda **options: PlayedEnvoy(clock, **options)
        asyncio._set_running_loop(None)


@pytest.fixture
def envoy(play):
    return play()
