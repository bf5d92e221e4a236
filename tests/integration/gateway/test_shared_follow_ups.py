"""Follow-ups through real Envoys: across two gateways, after a restart, and with a user's profile."""

import json
from uuid import uuid4

import pytest
import requests
from model_fleet import NAMESPACE, Fleet, Handler
from support.eventually import PATIENCE_SECONDS, eventually

from lab.serve import Serve

PROFILE = """
apiVersion: trimtab/v1
kind: ServerProfile
name: tasks
recognise: {pages: [{path: /about, matches: tasks}]}
state: {ids: [task], cookie: true}
routes:
  - {class: inference, match: POST /tasks/*, issues: [id]}
  - {class: cheap, match: "GET /status/{task}"}
"""


class TaskApi(Handler):
    def do_GET(self):  # noqa: N802 - named by http.server
        is_known = self.path.startswith(("/about", "/status/"))
        self.reply(200 if is_known else 404, {"server": self.server.name, "app": "tasks"})

    def do_POST(self):  # noqa: N802 - named by http.server
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        document = {"server": self.server.name, "id": str(uuid4())}
        if self.path.endswith("/whole"):
            self.reply(200, document)
            return
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Set-Cookie", "own=1")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        self.chunk(json.dumps(document).encode())
        self.wfile.write(b"0\r\n\r\n")


def submit(gateway, body="whole"):
    return requests.post(f"{gateway.url}/tasks/{body}", json={}, timeout=PATIENCE_SECONDS)


def poll(gateway, task):
    return requests.get(f"{gateway.url}/status/{task['id']}", timeout=PATIENCE_SECONDS)


@pytest.fixture
def task_fleet(tmp_path):
    with Fleet(tmp_path) as fleet:
        yield fleet, [fleet.server(name, None, TaskApi) for name in "abc"]


def test_a_task_is_found_at_another_gateway_and_after_a_restart(task_fleet, tmp_path):
    fleet, servers = task_fleet
    redis = [f"--redis-url={fleet.redis_server.url}", f"--redis-timeout-seconds={PATIENCE_SECONDS}"]
    arguments = [*(server.url for server in servers), *redis]
    tasks = []
    with Serve(tmp_path / "first", *arguments) as first, Serve(tmp_path / "second", *arguments) as second:
        for body in ("whole", "chunked") * 10:
            tasks.append(submit(first, body).json())
            assert poll(second, tasks[-1]).json()["server"] == tasks[-1]["server"]
    with Serve(tmp_path / "restarted", *arguments) as restarted:
        assert [poll(restarted, task).json()["server"] for task in tasks] == [task["server"] for task in tasks]


def test_a_users_profile_applies_to_ranked_servers(task_fleet, tmp_path):
    fleet, servers = task_fleet
    (tmp_path / "tasks.yaml").write_text(PROFILE)
    fleet.publish("app", servers)
    gateway = fleet.gateway(f"{NAMESPACE}/app", f"--profiles={tmp_path / 'tasks.yaml'}")
    response = submit(gateway, "chunked")
    task = response.json()
    assert sorted(name.partition("-")[0] for name in response.cookies.get_dict()) == ["own", "trimtab"]
    assert {poll(gateway, task).json()["server"] for _ in range(9)} == {task["server"]}
    fleet.publish("app", [server for server in servers if server.name != task["server"]])
    eventually(lambda: fleet.metric(gateway, "servers", 'health="healthy"') == len(servers) - 1)
    assert {poll(gateway, task).json()["server"] for _ in range(9)} == {task["server"]}
    holder = next(server for server in servers if server.name == task["server"])
    holder.shutdown()
    holder.server_close()
    eventually(lambda: poll(gateway, task).status_code == 410)
    assert poll(gateway, submit(gateway).json()).status_code == 200
