"""A three-shard Redis Cluster and a Sentinel-managed master, with one replica per master for failover."""

import contextlib

from redis import Redis, RedisCluster
from redis.cluster import ClusterNode
from redis.crc import key_slot
from redis.sentinel import Sentinel
from support.redis_lab import RedisServer, until

SLOTS = 16384
SHARDS = 3


class Cluster:
    """`url` is that of the first shard's master; `client` finds each key."""

    def __init__(self, servers, client):
        self.servers, self.client = servers, client
        self.url = servers[0].url

    def fail(self, key):
        """Kill the master of a key."""
        port = self.client.get_node_from_key(key).port
        next(server for server in self.servers if server.port == port).kill()


@contextlib.contextmanager
def three_shards(folder, replicas=SHARDS, first_port=None, program="redis-server"):
    """A `Cluster`, once each of its nodes says that all is well."""
    options = ["--cluster-enabled", "yes", "--cluster-node-timeout", "1000", "--cluster-replica-validity-factor", "0"]
    options += ["--cluster-require-full-coverage", "no", "--repl-diskless-sync-delay", "0"]
    with contextlib.ExitStack() as stack:
        servers, nodes = [], []
        for number in range(SHARDS + replicas):
            port = first_port if number == 0 else None
            server = RedisServer(folder / str(number), *options, port=port, program=program)
            servers.append(stack.enter_context(server))
            nodes.append(stack.enter_context(server.client(decode_responses=True)))
        for number, node in enumerate(nodes):
            node.execute_command("CLUSTER SET-CONFIG-EPOCH", number + 1)
            node.execute_command("CLUSTER MEET", "127.0.0.1", servers[0].port)
            if number < SHARDS:
                node.execute_command(
                    "CLUSTER ADDSLOTS", *range(number * SLOTS // SHARDS, (number + 1) * SLOTS // SHARDS)
                )
        until(lambda: all(info(node)["cluster_known_nodes"] == str(len(nodes)) for node in nodes))
        for replica, master in zip(nodes[SHARDS:], nodes, strict=False):
            replica.execute_command("CLUSTER REPLICATE", master.execute_command("CLUSTER MYID"))
        until(lambda: all(info(node)["cluster_state"] == "ok" for node in nodes))
        until(lambda: all(node.info("replication")["master_link_status"] == "up" for node in nodes[SHARDS:]))
        client = RedisCluster(startup_nodes=[ClusterNode("127.0.0.1", server.port) for server in servers])
        stack.callback(client.close)
        yield Cluster(servers, client)


def info(node):
    """What a node says of its cluster."""
    text = node.execute_command("CLUSTER INFO")
    return text if isinstance(text, dict) else dict(line.split(":") for line in text.splitlines())


def shard_of(key):
    """The number of its shard."""
    return key_slot(key.encode()) * SHARDS // SLOTS


class Watched:
    """`url` is that of the Sentinel; `client` goes to the master."""

    def __init__(self, first, port):
        self._first = first
        self.url = f"redis://127.0.0.1:{port}/0"
        self._sentinel = Sentinel([("127.0.0.1", port)], socket_timeout=1)
        self.client = self._sentinel.master_for("main", socket_timeout=1)

    def fail(self, _key):
        """Kill the master, and wait for the end of the failover.

        `client` then connects to the new master directly. A Sentinel names no master while one misses a ping, as it
        can on a busy machine.
        """
        self._first.kill()
        until(lambda: self._sentinel.sentinels[0].sentinel_master("main")["port"] != self._first.port)
        self.client.close()
        self.client = Redis("127.0.0.1", self._sentinel.sentinels[0].sentinel_master("main")["port"], socket_timeout=30)

    def close(self):
        self.client.close()
        for client in self._sentinel.sentinels:
            client.close()


@contextlib.contextmanager
def watched_pair(folder, program="redis-server"):
    """A master, its replica, and a Sentinel that watches them. Yields (first, second, sentinel's port)."""
    no_sync_delay = ("--repl-diskless-sync-delay", "0")
    with (
        RedisServer(folder / "a", *no_sync_delay, program=program) as first,
        RedisServer(folder / "b", *no_sync_delay, program=program) as second,
    ):
        with second.client() as client:
            client.replicaof("127.0.0.1", first.port)
            until(lambda: client.info("replication")["master_link_status"] == "up")
        config = folder / "sentinel.conf"
        config.write_text(
            f"sentinel monitor main 127.0.0.1 {first.port} 1\nsentinel down-after-milliseconds main 500\n"
            "sentinel failover-timeout main 2000\n"
        )
        watch = RedisServer(folder / "sentinel")
        watch.command = [program, str(config), "--sentinel", "--port", str(watch.port), "--bind", "127.0.0.1"]
        with watch:
            with watch.client() as client:
                until(lambda: client.sentinel_slaves("main"))
            yield first, second, watch.port


@contextlib.contextmanager
def watched(folder, program="redis-server"):
    """A `Watched`."""
    with watched_pair(folder, program) as (first, _, port), contextlib.closing(Watched(first, port)) as made:
        yield made
