"""What a service manager does to `serve`: reloads, stops, signals to all processes, and cleaning its files."""

import os
import re
import select
import shlex
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from uuid import uuid4

from support.eventually import PATIENCE_SECONDS, eventually
from support.job_server import JobClient

from lab.mocks.mock_server import MockServer, Reply
from lab.ports import free_port
from lab.process import Process
from lab.serve import Serve

UNIT = Path(__file__).parents[3] / "examples/systemd/trimtab.service"
UPGRADE = {"Connection": "Upgrade", "Upgrade": "websocket"}


def open_idle_socket(port):
    connection = socket.create_connection(("127.0.0.1", port), PATIENCE_SECONDS)
    headers = "".join(f"{name}: {value}\r\n" for name, value in UPGRADE.items())
    connection.sendall(f"GET /ws?clientId={uuid4()} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n".encode())
    assert connection.recv(4096).startswith(b"HTTP/1.1 101")
    return connection


def test_a_stop_after_reloads_finishes_a_request_and_then_closes_idle_sockets(stack, server, tmp_path):
    def respond(call):
        return Reply(status=101, headers=UPGRADE) if call.headers["Upgrade"] else server.respond(call)

    def start():
        gateway = stack.enter_context(Serve(tmp_path / f"{uuid4()}.log", app.url, "--replace", port=port))
        stack.callback(gateway.process.kill)
        return gateway

    app = stack.enter_context(MockServer(respond, keep_alive=True))
    threads = stack.enter_context(ThreadPoolExecutor())
    stack.callback(server.gate.set)
    port = free_port()
    first = start()
    sockets = [stack.enter_context(open_idle_socket(port))]
    request = threads.submit(JobClient(first.url).call, "POST", "/hold", data=b"work")
    eventually(lambda: server.requests)
    second = start()
    last = start()
    sockets.append(stack.enter_context(open_idle_socket(port)))
    last.process.signal(signal.SIGTERM)
    eventually(lambda: "waiting for the replaced process" in last.output(), describe=last.output)
    assert select.select(sockets, [], [], 0)[0] == []
    server.gate.set()
    assert request.result(PATIENCE_SECONDS).content == b"work"
    assert [gateway.process.wait(PATIENCE_SECONDS) for gateway in (first, second, last)] == [0, 0, 0]
    assert [connection.recv(1) for connection in sockets] == [b"", b""]


def reload_command(*successor):
    """Return the unit's `ExecReload`, for another program."""
    line = re.search(r"^ExecReload=(.*)\\$", UNIT.read_text(), re.MULTILINE)[1]
    return [*shlex.split(line.replace("$$", "$")), "reload", *successor]


def test_a_reload_orphans_the_successor_so_that_systemd_adopts_it_and_waits_for_it(stack, tmp_path):
    systemctl = tmp_path / "systemctl"
    systemctl.write_text("#!/bin/sh\ntouch asked\ncat main\n")
    systemctl.chmod(0o755)
    command = reload_command("/bin/sh", "-c", "echo $$ > draft; mv draft pid; exec sleep infinity")
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    shell = stack.enter_context(Process.start("reload", command, log=tmp_path / "log", env=env, folder=tmp_path))
    eventually(lambda: (tmp_path / "pid").exists() and (tmp_path / "asked").exists())
    status = Path("/proc", (tmp_path / "pid").read_text().strip(), "status").read_text()
    parent = int(re.search(r"PPid:\s*(\d+)", status)[1])
    assert os.getsid(parent) != shell.pid
    assert shell.running()
    (tmp_path / "pid").rename(tmp_path / "main")
    assert shell.wait(PATIENCE_SECONDS) == 0


def test_sighup_to_all_processes_ends_none_and_repeats_no_job(serve, server):
    def list_processes():
        return [
            gateway.process.pid,
            gateway.envoy_pid(),
            *map(gateway.child_pid, ("trimtab_gateway.jobs", "redis-server")),
        ]

    client = serve(server.url)
    gateway = client.gateway
    job = client.submit("/hold", data=b"job")
    eventually(lambda: server.requests)
    processes = list_processes()
    for pid in processes:
        os.kill(pid, signal.SIGHUP)
    eventually(lambda: "received SIGHUP" in gateway.output())
    server.gate.set()
    assert client.result(job).content == b"job"
    assert len(server.requests) == 1
    assert list_processes() == processes


def test_envoy_restarts_with_its_keys_after_its_files_have_aged_out(stack, server, tmp_path):
    keys = tmp_path / "keys"
    keys.write_text("red sk-red\n")
    gateway = stack.enter_context(Serve(tmp_path / "log", server.url, f"--api-keys-file={keys}"))
    config = Path(Path(f"/proc/{gateway.envoy_pid()}/cmdline").read_text().split("\0")[2])
    for file in config.parent.glob("[!.]*.json"):
        file.unlink()
    os.kill(gateway.envoy_pid(), signal.SIGKILL)
    eventually(lambda: "Envoy is running again" in gateway.output(), describe=gateway.output)
    client = JobClient(gateway.url)
    assert client.call("POST", "/predict").status_code == 401
    eventually(lambda: client.call("POST", "/predict", {"X-Api-Key": "sk-red"}).status_code == 200)
