"""An operator finds and retries another tenant's job through Envoy, and a tenant cannot pose as one."""

import json
import shlex

import pytest
from support.daemon import trimtab
from support.eventually import eventually
from support.job_server import JobClient
from support.pages import commands

from trimtab_gateway.envoy_config.key_file import VERSION_LINE

pytestmark = pytest.mark.integration

KEYS = f"{VERSION_LINE}\nred sk-red\nblue sk-blue metrics\nops sk-ops admin\nred sk-red2 metrics models=other\n"


def test_only_an_admin_finds_and_retries_another_tenants_job(serve, server, tmp_path):
    (tmp_path / "keys").write_text(KEYS)
    log = tmp_path / "access.log"
    url = serve(server.url, f"--api-keys-file={tmp_path / 'keys'}", f"--access-log={log}").url
    red, blue, admin = (JobClient(url, {"X-Api-Key": f"sk-{name}"}) for name in ("red", "blue", "ops"))
    blue.headers |= {"X-Trimtab-Admin": "true", "X-Trimtab-Job-Id": "made-up"}
    server.statuses.append(422)
    location = red.submit(data=b"x" * 100_000)
    job_id = red.wait(location)["id"]

    assert [job["id"] for job in admin.status("/trimtab/jobs?status=failed")["data"]] == [job_id]
    assert blue.status("/trimtab/jobs")["data"] == []
    eventually(lambda: job_id in admin.call("GET", "/trimtab/services").text)
    seen = blue.status("/trimtab/services")
    assert seen["jobs"]["failures"] == []
    assert not any(count for queue in seen["jobs"]["queues"] for count in queue["jobs"].values())
    assert [service["job_attempts"]["sent"] for service in seen["services"]] == [0]
    limited = JobClient(url, {"X-Api-Key": "sk-red2"})
    for path in ("/trimtab/services", "/trimtab/api/jobs"):
        assert "serve/" not in limited.call("GET", path).text
    assert "trimtab_gateway_jobs{" in blue.call("GET", "/metrics").text
    assert blue.call("POST", "/trimtab/jobs/pause").status_code == 403
    assert blue.call("POST", f"{location}/retry").status_code == 404
    assert admin.call("POST", f"{location}/retry").status_code == 200
    assert red.result(location).content == b"x" * 100_000

    def logged_attempts():
        lines = map(json.loads, log.read_text().split("\n")[:-1])
        return [(line["job_id"], line["status"]) for line in lines if line["job_id"]]

    eventually(lambda: logged_attempts() == [(job_id, 422), (job_id, 200)])


def test_the_manuals_commands_retry_a_failed_job_and_leave_its_queue_running(serve, server, tmp_path):
    client = serve(f"images={server.url}")
    eventually(lambda: "serve/images" in client.call("GET", "/trimtab/jobs/queues").text)
    server.statuses.append(422)
    location = client.submit()
    eventually(lambda: client.status("/trimtab/jobs?status=failed")["data"])
    for program, *arguments in map(shlex.split, commands("docs/job-operations.md")):
        if program == "trimtab":
            ended = trimtab(*arguments, f"--state-dir={tmp_path / 'state'}")
            assert ended.returncode == 0, ended.stderr
    assert client.wait(location)["status"] == client.wait(client.submit())["status"] == "succeeded"
