"""An operator finds and retries another tenant's job through Envoy, and a tenant cannot pose as one."""

import json

import pytest
from support.eventually import eventually
from support.job_server import JobClient

from trimtab_gateway.envoy_config.key_file import VERSION_LINE

pytestmark = pytest.mark.integration

KEYS = f"{VERSION_LINE}\nred sk-red\nblue sk-blue metrics\nops sk-ops admin\n"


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
    assert blue.status("/trimtab/services")["jobs"]["failures"] == []
    assert "trimtab_gateway_jobs{" in blue.call("GET", "/metrics").text
    assert blue.call("POST", "/trimtab/jobs/pause").status_code == 403
    assert blue.call("POST", f"{location}/retry").status_code == 404
    assert admin.call("POST", f"{location}/retry").status_code == 200
    assert red.result(location).content == b"x" * 100_000

    def logged_attempts():
        lines = map(json.loads, log.read_text().split("\n")[:-1])
        return [(line["job_id"], line["status"]) for line in lines if line["job_id"]]

    eventually(lambda: logged_attempts() == [(job_id, 422), (job_id, 200)])
