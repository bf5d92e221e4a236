"""The handover of `serve --replace`, with both sides in one process."""

import asyncio
import os
import signal
import socket
from contextlib import ExitStack

import pytest

from trimtab_common.errors import TrimtabError
from trimtab_gateway.follow_ups.bindings import Binding, Memory
from trimtab_gateway.jobs.storage.shared_child import AdoptedChild, start_shared_child
from trimtab_gateway.standalone.handover import protocol
from trimtab_gateway.standalone.handover.binding_link import BindingLink
from trimtab_gateway.standalone.handover.ports import claim_port
from trimtab_gateway.standalone.handover.protocol import Incumbent, Offer
from trimtab_gateway.standalone.urls import Address


@pytest.fixture
def running():
    claim = claim_port(Address("127.0.0.1", 0), replace=True)
    with claim.control:
        yield claim


async def hand_over(running, state_dir, is_ready=lambda: True):
    """Return the number of Redis's descriptors that a successor gets."""
    incumbent = Incumbent(running.control, Offer(1, None, "/state"), socket.socket.close, lambda: [2])

    async def retire():
        (await incumbent.wait_for_successor()).close()

    with ExitStack() as stack:
        stack.callback(asyncio.create_task(retire()).cancel)
        claim = await asyncio.to_thread(claim_port, running.address, replace=True)
        stack.enter_context(claim.control)
        stack.enter_context(claim.predecessor.link)
        while not is_ready():  # noqa: ASYNC110 - the log has no event
            await asyncio.sleep(0)
        descriptors = await claim.predecessor.take_over(state_dir)
    for descriptor in descriptors:
        os.close(descriptor)
    assert incumbent.has_passed_redis == bool(descriptors)
    return len(descriptors)


@pytest.mark.parametrize(("state_dir", "descriptors"), [("/state", 1), ("/other", 0), ("", 0)])
def test_redis_passes_only_to_a_successor_with_the_same_folder(running, state_dir, descriptors):
    assert asyncio.run(hand_over(running, state_dir)) == descriptors


def test_a_successor_that_starts_too_late_is_refused(running, monkeypatch, caplog):
    monkeypatch.setattr(protocol, "START_SECONDS", 0)
    with pytest.raises(TrimtabError, match="did not start within 0 s"):
        asyncio.run(hand_over(running, "/state", is_ready=lambda: "has failed to start" in caplog.text))


def test_a_second_gateway_fails_even_before_the_first_one_listens(running):
    with pytest.raises(TrimtabError, match="pass --replace"):
        claim_port(running.address, replace=False)


@pytest.mark.parametrize("reuse_port", [False, True])
def test_another_programs_port_is_not_taken_over(reuse_port):
    with (
        socket.create_server(("127.0.0.1", 0), reuse_port=reuse_port) as owner,
        pytest.raises(TrimtabError, match="stop the program that has the port"),
    ):
        claim_port(Address(*owner.getsockname()), replace=True)


def test_a_gateway_that_hangs_is_not_replaced(running, monkeypatch):
    monkeypatch.setattr(protocol, "REPLY_SECONDS", 0.001)
    with pytest.raises(TrimtabError, match="did not answer"):
        claim_port(running.address, replace=True)


def test_another_users_gateway_is_not_trusted(running, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(TrimtabError, match="another user"):
        claim_port(running.address, replace=True)


def test_another_user_gets_no_offer(running, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    incumbent = Incumbent(running.control, Offer(1, None, ""), socket.socket.close, list)

    async def read_offer():
        waiting = asyncio.create_task(incumbent.wait_for_successor())
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as peer:
            peer.connect(running.control.getsockname())
            offer = await asyncio.to_thread(peer.recv, 1000)
        waiting.cancel()
        return offer

    assert asyncio.run(read_offer()) == b""


def test_bindings_are_copied_and_their_changes_flow_in_both_directions():
    old, new = Memory(), Memory()
    binding = Binding(("gpu1:8000",), owner="alice")
    for number in range(5000):
        old.store(("serve/http", str(number)), binding)

    async def scene():
        ends = zip(socket.socketpair(), (old, new), strict=True)
        links = [BindingLink(end, memory, on_stop=lambda: None) for end, memory in ends]
        tasks = [asyncio.create_task(link.run()) for link in links]
        await links[1].copied.wait()
        assert new == old
        old.store(("serve/http", "from the old"), binding)
        new.store(("serve/http", "from the new"), binding)
        for _ in range(10):
            await asyncio.sleep(0)
        tasks[0].cancel()
        await links[1].closed.wait()

    asyncio.run(scene())
    assert len(old) == len(new) == 5002
    assert old.replicas == new.replicas == []


def test_a_shared_child_dies_with_its_last_lifeline():
    process, lifeline = start_shared_child(["sleep", "60"], [])
    os.close(lifeline)
    assert process.wait() == -signal.SIGKILL


def test_an_adopted_child_outlives_its_first_lifeline_and_can_be_stopped():
    process, lifeline = start_shared_child(["sleep", "60"], [])
    with os.fdopen(os.dup(lifeline), "wb") as passed:
        os.close(lifeline)
        adopted = AdoptedChild(passed.fileno())
        assert adopted.poll() is None
        adopted.send_signal(signal.SIGTERM)
        assert process.wait() == -signal.SIGTERM
        assert adopted.poll() is not None
