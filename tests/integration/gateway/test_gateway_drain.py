"""The preStop hook of the gateway's pods, run by a real Envoy against scripted statistics and without its sleeps."""

import re
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import yaml
from support.eventually import PATIENCE_SECONDS

from lab.gateway import start_envoy
from lab.ports import free_port

pytestmark = pytest.mark.integration
COMPONENT = Path(__file__).parents[3] / "manifests/components/gateway"
STATS = "".join(f"http.gateway.downstream_{name}: {{}}\n" for name in ("rq_total", "rq_active", "cx_active"))
IDLE = STATS.format(7, 0, 0)


@pytest.fixture
def picker():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()


@pytest.fixture
def count_polls(tmp_path, picker):
    """Runs the hook with `stats_at(poll)` as Envoy's statistics; the number of polls until it returns."""

    def run(stats_at):
        polls = []

        class Admin(BaseHTTPRequestHandler):
            def do_GET(self):
                polls.append(self.path)
                self.wfile.write(f"HTTP/1.1 200 OK\r\n\r\n{stats_at(len(polls))}".encode())

        with HTTPServer(("127.0.0.1", 0), Admin) as admin:
            threading.Thread(target=admin.serve_forever, args=(0.01,), daemon=True).start()
            try:
                run_hook(tmp_path, ADMIN_PORT=admin.server_port, PICKER_PORT=picker[1], POLL_MILLISECONDS=0)
            finally:
                admin.shutdown()
        return len(polls)

    return run


def run_hook(folder, **constants):
    script = (COMPONENT / "drain.lua").read_text()
    for name, value in constants.items():
        script = re.sub(rf"local {name} = \d+", f"local {name} = {value}", script)
    (folder / "drain.lua").write_text(script)
    (folder / "drain.yaml").write_text((COMPONENT / "drain.yaml").read_text().replace("/etc/drain", str(folder)))
    (envoy,) = yaml.safe_load((COMPONENT / "deployment.yaml").read_text())["spec"]["template"]["spec"]["containers"]
    _, *flags = (word.replace("/etc/drain", str(folder)) for word in envoy["lifecycle"]["preStop"]["exec"]["command"])
    subprocess.run([Path(sys.executable).with_name("envoy"), *flags], check=True, timeout=PATIENCE_SECONDS)


@pytest.mark.parametrize(
    ("stats_at", "polls"),
    [
        pytest.param(lambda _: IDLE, 31, id="idle"),
        pytest.param(lambda _: STATS.format(7, 0, 1), 91, id="an idle connection"),
        pytest.param(lambda poll: STATS.format(7, 1, 1) if poll <= 200 else IDLE, 230, id="a long response"),
        pytest.param(lambda poll: STATS.format(min(poll // 20, 7), 0, 0), 170, id="short requests between polls"),
        pytest.param(lambda poll: "" if poll <= 100 else IDLE, 131, id="no statistics"),
    ],
)
def test_the_hook_returns_only_after_the_traffic_has_ended(count_polls, stats_at, polls):
    assert count_polls(stats_at) == polls


@pytest.mark.parametrize(("source", "polls"), [("127.0.0.1", 31), ("127.0.0.2", 129)], ids=["own Envoy", "another"])
def test_the_hook_waits_for_other_gateways_to_leave_the_picker(count_polls, picker, source, polls):
    with ExitStack() as stack:
        stack.enter_context(socket.create_connection(picker, source_address=(source, 0)))

        def stats_at(poll):
            if poll == 100:
                stack.close()
            return IDLE

        assert count_polls(stats_at) == polls


def test_the_hook_can_read_the_statistics_of_the_shipped_configuration(tmp_path, picker):
    shipped = yaml.safe_load((COMPONENT / "envoy.yaml").read_text())["admin"]["address"]["socket_address"]
    assert f"ADMIN_PORT = {shipped['port_value']}\n" in (COMPONENT / "drain.lua").read_text()
    admin = {}

    def start_without_picker(config):
        admin.update(config["admin"]["address"]["socket_address"])
        for cluster in config["static_resources"]["clusters"]:
            if "eds_cluster_config" in cluster:
                cluster["eds_cluster_config"]["eds_config"]["initial_fetch_timeout"] = "0.001s"

    with start_envoy(tmp_path / "gateway", port=free_port(), picker_port=picker[1], change=start_without_picker):
        run_hook(tmp_path, ADMIN_PORT=admin["port_value"], PICKER_PORT=picker[1], POLL_MILLISECONDS=0)
