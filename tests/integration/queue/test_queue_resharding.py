"""A caller's own cluster client, while the queue's slot moves to a node that has no slot yet."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from integration.queue.test_queue_topologies import cluster_queue
from support.eventually import PATIENCE_SECONDS
from support.redis_lab import RedisServer, until
from support.redis_topology import info

from trimtab._redis_topology import slot_of

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    """Yield the server that has all slots, a client of it, and a client of a second, empty node."""
    with contextlib.ExitStack() as stack:
        servers = [RedisServer(tmp_path_factory.mktemp("node"), "--cluster-enabled", "yes") for _ in range(2)]
        old, new = (stack.enter_context(stack.enter_context(one).client(decode_responses=True)) for one in servers)
        old.execute_command("CLUSTER ADDSLOTSRANGE", 0, 16383)
        new.execute_command("CLUSTER MEET", "127.0.0.1", servers[0].port)
        until(lambda: all(info(node)["cluster_state"] == "ok" for node in (old, new)))
        until(lambda: info(old)["cluster_known_nodes"] == "2")
        yield servers[0], old, new


def redirections(node):
    return node.info("errorstats").get("errorstat_ASK", {"count": 0})["count"]


@pytest.mark.parametrize(
    "operation",
    [
        pytest.param(lambda queue: queue.enqueue(b"x"), id="enqueue"),
        pytest.param(lambda queue: queue.take(), id="take"),
        pytest.param(lambda queue: queue.set_limit(3), id="set_limit"),
    ],
)
def test_a_call_is_retried_while_its_slot_migrates_to_a_new_node(form, policy, nodes, operation):
    server, old, new = nodes
    with cluster_queue(form, policy, server) as (queue, _), ThreadPoolExecutor(1) as pool:
        slot = slot_of(queue.protocol.limit)
        redirections_before = redirections(old)
        new.execute_command("CLUSTER", "SETSLOT", slot, "IMPORTING", old.execute_command("CLUSTER MYID"))
        old.execute_command("CLUSTER", "SETSLOT", slot, "MIGRATING", new.execute_command("CLUSTER MYID"))
        call = pool.submit(operation, queue)
        until(lambda: call.done() or redirections(old) >= redirections_before + 2)
        for node in (old, new):
            node.execute_command("CLUSTER", "SETSLOT", slot, "STABLE")
        call.result(timeout=PATIENCE_SECONDS)
