"""Follows "Add the controller" in docs/serve.md on free ports: its Prometheus job, its edit and its commands."""

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import requests
import yaml
from support.daemon import environment
from support.eventually import PATIENCE_SECONDS, eventually
from support.exporters import Exporters

from lab.manual import read_section
from lab.ports import free_port
from lab.process import Process
from lab.prometheus import PrometheusServer
from lab.redis import RedisServer

pytestmark = pytest.mark.integration
ROOT = Path(__file__).parents[3]
PAGE = read_section((ROOT / "docs/serve.md").read_text(), "Add the controller")
ENVOY = Path("manifests/components/gateway/envoy.yaml")


def test_fastapi_quickstart_ends_with_a_load_balanced_request(tmp_path):
    *commands, request = re.findall(r"^\$ (.*)", PAGE, re.MULTILINE)
    assert len(commands) == 6
    (job,) = yaml.safe_load(re.search(r"```yaml\n(.*?)```", PAGE, re.DOTALL)[1])
    ports = {"10000": free_port(), "9002": free_port(), "9901": free_port()}
    config = re.sub(r"\b(10000|9002|9901)\b", lambda found: str(ports[found[1]]), (ROOT / ENVOY).read_text())
    (tmp_path / "free-ports.yaml").write_text(config.replace("address: 0.0.0.0", "address: 127.0.0.1"))
    with ExitStack() as stack:
        servers = [stack.enter_context(Exporters(docs="a model")) for _ in range(2)]
        for server in servers:
            server.texts["metrics"] = server.texts["fastapi"]
        job["static_configs"] = [{"targets": [server.target("", "").address for server in servers]}]
        job["scrape_interval"] = "1s"
        prometheus = stack.enter_context(PrometheusServer.start(tmp_path / "prometheus", scrape_config=job))
        redis = stack.enter_context(RedisServer.start(tmp_path / "redis"))
        environ = environment(
            PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            TRIMTAB_PROMETHEUS_URL=prometheus.url,
            TRIMTAB_REDIS_URL=redis.url,
            TRIMTAB_LISTEN=f"127.0.0.1:{free_port()}",
        )

        errors = []

        def types(command):
            """Return what the command prints, or None while the programs started before it are not ready."""
            done = subprocess.run(
                command, shell=True, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False
            )
            errors.append(done.stderr)
            return done.stdout if done.returncode == 0 else None

        def scraped():
            """Whether Prometheus knows both servers well enough for rates, and to tell the scrape interval."""
            url, query = f"{prometheus.url}/api/v1/query", {"query": "count(count_over_time(up[1m]) > 8) == 2"}
            return requests.get(url, params=query, timeout=PATIENCE_SECONDS).json()["data"]["result"]

        eventually(scraped)
        flags = f"--listen=127.0.0.1:{ports['9002']} --envoy-config=free-ports.yaml"
        for command in commands:
            here = command.replace("trimtab gateway", f"trimtab gateway {flags}")
            if here.endswith(" &"):
                policy = tmp_path / "fleet/default.model-service.yaml"
                policy.write_text(policy.read_text().replace("mode: observe", "mode: enforce"))
                log = tmp_path / f"{command.split()[0]}.log"
                stack.enter_context(Process.start(command, here.split()[:-1], log=log, env=environ, folder=tmp_path))
            else:
                eventually(lambda run=here: types(run), describe=errors.pop)
        request = request.replace("10000", str(ports["10000"]))
        assert eventually(lambda: types(request), describe=errors.pop) == "a model"
