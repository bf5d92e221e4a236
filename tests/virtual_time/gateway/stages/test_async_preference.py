"""A gateway without `--jobs` says that it does not queue the requests that ask for it."""

import asyncio

import pytest
from support.ext_proc import ProxyPeer, header_list
from support.gateway_pools import Pools

from lab.clock import VirtualClock
from trimtab_gateway.envoy.protos import ProcessingRequest
from trimtab_gateway.stages import ext_proc


@pytest.mark.parametrize(
    ("method", "preference", "has_jobs", "warnings"),
    [
        ("POST", "wait=5, Respond-Async", False, 1),
        ("POST", "respond-async", True, 0),
        ("POST", "wait=5", False, 0),
        ("PUT", "respond-async", False, 0),
    ],
)
def test_a_request_for_a_job_without_jobs_is_logged_once(caplog, method, preference, has_jobs, warnings):
    async def send_twice():
        clock = VirtualClock()
        shared = Pools(clock).shared
        proxy = ProxyPeer(clock, shared)
        shared.jobs = object() if has_jobs else None
        headers = header_list({":method": method, ":path": "/predict", "prefer": preference})
        for stream in (1, 3):
            proxy.start_call(stream, ext_proc.PATH, ends=False)
            proxy.send(ProcessingRequest(request_headers=headers), stream)
        proxy.disconnect()

    asyncio.run(send_twice())
    assert caplog.text.count("add --jobs") == warnings
