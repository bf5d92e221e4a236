"""Handlers that fork, or that hold the GIL in native code, in real worker processes."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from redis import Redis
from redis.credentials import UsernamePasswordCredentialProvider
from support import native_worker
from support.eventually import PATIENCE_SECONDS
from support.redis_lab import RedisServer, until
from support.redis_topology import watched_pair

from trimtab import RequestQueue
from trimtab.contract import Keys
from trimtab.errors import RequestDead

pytestmark = [pytest.mark.integration, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]


@contextlib.contextmanager
def worker(policy, client, form="threads", timeout_seconds=0):
    """Run a worker whose Redis client is the Python expression `client`."""
    command = [sys.executable, native_worker.__file__, form, policy, str(timeout_seconds)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen(command, env=os.environ | {"CLIENT": client}, start_new_session=True, **pipes) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def read_proc(pid, name):
    """Return a file of a process in /proc, which is empty once the process has ended."""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/{name}").read_text()
    return ""


def command_line(pid):
    return read_proc(pid, "cmdline")


def helpers_of(pid):
    """Find the helpers by their parent, because its threads' lists of children change when a thread ends."""
    processes = (path.name for path in Path("/proc").glob("[0-9]*"))
    children = (process for process in processes if f"\nPPid:\t{pid}\n" in read_proc(process, "status"))
    return [child for child in children if "lease_helper" in command_line(child)]


def wait_for_a_renewal(client, policy):
    def leases():
        return client.zrange(Keys(policy).queue("model_requests").leases, 0, -1, withscores=True)

    (first,) = leases()
    until(lambda: leases()[0][1] > first[1])


def assert_renewed_while_the_gil_is_held(policy, url, client, form="threads"):
    with RequestQueue(policy, url) as queue, Redis.from_url(url) as reader, worker(policy, client, form) as process:
        name = queue.enqueue(b"hold")
        process.stdout.readline()
        (helper,) = helpers_of(process.pid)
        assert "secret" not in command_line(helper)
        wait_for_a_renewal(reader, policy)
        process.stdin.write(b"x")
        assert queue.wait(name, PATIENCE_SECONDS) == b"1"


def test_lease_is_renewed_while_native_code_holds_the_gil(server, policy, form):
    assert_renewed_while_the_gil_is_held(policy, server.url, repr(server.url), form)


def test_helper_copies_a_client_object_with_its_password(policy, tmp_path):
    with RedisServer(tmp_path) as server, server.client() as admin:
        admin.execute_command("ACL", "SETUSER", "worker", "on", ">secret", "~*", "&*", "+@all")
        admin.execute_command("ACL", "SETUSER", "default", "off")
        client = (
            f"redis.Redis('127.0.0.1', {server.port}, 2, username='worker', password='secret', decode_responses=True)"
        )
        assert_renewed_while_the_gil_is_held(policy, f"redis://worker:secret@127.0.0.1:{server.port}/2", client)


def test_helper_copies_a_cluster_client(policy, tmp_path):
    with RedisServer(tmp_path, "--cluster-enabled", "yes") as server, server.client() as node:
        node.execute_command("CLUSTER", "ADDSLOTS", *range(16384))
        until(lambda: node.cluster("info")["cluster_state"] == "ok")
        assert_renewed_while_the_gil_is_held(policy, server.url, f"redis.RedisCluster('127.0.0.1', {server.port})")


def test_helper_copies_a_sentinel_client(policy, tmp_path):
    with watched_pair(tmp_path) as (master, _, port):
        client = f"redis.Sentinel([('127.0.0.1', {port})]).master_for('main')"
        assert_renewed_while_the_gil_is_held(policy, master.url, client)


def test_helper_copies_a_tls_client(policy, tmp_path):
    cert, key = str(tmp_path / "cert"), str(tmp_path / "key")
    request = (
        f"req -x509 -newkey rsa:2048 -nodes -keyout {key} -out {cert} -subj /CN=x -addext subjectAltName=IP:127.0.0.1"
    )
    subprocess.run(["openssl", *request.split()], check=True, capture_output=True)
    options = ["--tls-cert-file", cert, "--tls-key-file", key, "--tls-ca-cert-file", cert, "--tls-auth-clients", "no"]
    with RedisServer(tmp_path / "redis", *options, tls=True) as server:
        client = f"redis.Redis('127.0.0.1', {server.port}, ssl=True, ssl_ca_certs={cert!r})"
        assert_renewed_while_the_gil_is_held(policy, f"rediss://127.0.0.1:{server.port}/0?ssl_ca_certs={cert}", client)


def test_handler_that_never_releases_the_gil_still_times_out(server, policy, make_sync):
    queue = make_sync()
    name = queue.enqueue(b"hold")
    with worker(policy, repr(server.url), timeout_seconds=0.5), pytest.raises(RequestDead, match="timed out after"):
        queue.wait(name, PATIENCE_SECONDS)


def test_lease_of_a_stopped_worker_expires(server, policy, make_sync):
    queue = make_sync()
    queue.enqueue(b"hold")
    with worker(policy, repr(server.url)) as process:
        process.stdout.readline()
        process.send_signal(signal.SIGSTOP)
        assert [job.attempt for job in queue.take(wait_seconds=PATIENCE_SECONDS)] == [2]


def test_helper_dies_with_a_killed_worker_whose_forked_child_lives_on(server, policy, make_sync):
    make_sync().enqueue(b"fork and hold")
    with worker(policy, repr(server.url)) as process:
        process.stdout.readline()
        (helper,) = helpers_of(process.pid)
        process.kill()
        until(lambda: not command_line(helper))


def test_closing_a_queue_ends_its_helper(server, policy):
    before = set(helpers_of(os.getpid()))
    with RequestQueue(policy, server.url) as queue:
        queue.take()
        until(lambda: set(helpers_of(os.getpid())) - before)
    assert set(helpers_of(os.getpid())) <= before


@pytest.mark.parametrize("reason", ["frozen", "credential_provider"])
def test_worker_warns_and_works_where_no_helper_can_run(server, policy, reason, monkeypatch, caplog):
    monkeypatch.setattr(sys, "frozen", reason == "frozen", raising=False)
    login = UsernamePasswordCredentialProvider("default", "any") if reason == "credential_provider" else None
    with Redis(port=server.port, credential_provider=login) as client, RequestQueue(policy, client) as queue:
        name = queue.enqueue(b"x")
        queue.complete(queue.take()[0], b"done")
        assert queue.wait(name) == b"done"
    (warning,) = [record.getMessage() for record in caplog.records if "no helper" in record.getMessage()]
    assert reason in warning


def test_forked_child_can_be_terminated_without_stopping_its_worker(server, policy, make_sync, form):
    queue = make_sync()
    with worker(policy, repr(server.url), form):
        for _ in range(2):
            assert queue.wait(queue.enqueue(b"terminate"), PATIENCE_SECONDS) == b"{-15}"
