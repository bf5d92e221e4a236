"""A real Prometheus on a free loopback port, whose targets change at run time."""

import json
import os
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import requests
import yaml

from lab.ports import free_port
from lab.process import READY_WITHIN_SECONDS, LabError, Process, Service, http_ready, wait_until


@dataclass(frozen=True, slots=True)
class Target:
    """A scrape target: its `host:port`, and the labels added to its series."""

    address: str
    labels: Mapping[str, str] = field(default_factory=dict)


class PrometheusServer(Service):
    """A running Prometheus. `url` is where it listens, the same after a restart; also a context manager."""

    def __init__(self, folder: Path, command: Sequence[str], host: str, port: int, scheme: str) -> None:
        self.folder = folder
        self.host = host
        self.port = port
        self.url = f"{scheme}://{host}:{port}"
        self._command = tuple(command)
        self.process = self._start()

    @classmethod
    def start(
        cls,
        folder: Path,
        *,
        targets: Sequence[Target] = (),
        scrape_interval: str = "1s",
        metrics_path: str = "/metrics",
        scrape_config: Mapping[str, Any] | None = None,
        web_config: Mapping[str, Any] | None = None,
        host: str = "127.0.0.1",
        port: int | None = None,
        program: str | None = None,
        retention: str = "2h",
        flags: Sequence[str] = (),
        query_log: Path | None = None,
    ) -> PrometheusServer:
        """Start Prometheus with its files in `folder`, and wait until it answers queries.

        Without a `web_config`, also wait for the first scrape of `targets`. Prometheus discovers them only 5 s after it
        is ready, and until then a caller could not tell a missing series from one that is still to come.

        `scrape_config` adds fields to the scrape configuration, such as `metric_relabel_configs`. `web_config` is the
        content of the web configuration file, such as `tls_server_config` and `basic_auth_users`. `port` defaults to a
        free one. `retention` is a Prometheus duration. `flags` are appended to the command line. `query_log` gets
        a line of JSON with each query's statistics.

        Raises:
            LabError: there is no `prometheus`, or it did not start.
        """
        program = program or shutil.which("prometheus")
        if program is None:
            raise LabError("prometheus is not installed; run `make tools`, and add build/tools/bin to PATH")
        port = port or free_port(host)
        folder.mkdir(parents=True, exist_ok=True)
        scrape = {
            "job_name": "instances",
            "metrics_path": metrics_path,
            "file_sd_configs": [{"files": ["targets.json"], "refresh_interval": "1s"}],
            **(scrape_config or {}),
        }
        timing = {"scrape_interval": scrape_interval, "scrape_timeout": scrape_interval}
        logging = {"query_log_file": str(query_log)} if query_log else {}
        config = {"global": timing | logging, "scrape_configs": [scrape]}
        (folder / "prometheus.yml").write_text(yaml.safe_dump(config), encoding="utf-8")
        write_targets(folder / "targets.json", targets)
        command = [
            program,
            f"--config.file={folder / 'prometheus.yml'}",
            f"--storage.tsdb.path={folder / 'data'}",
            f"--storage.tsdb.retention.time={retention}",
            f"--web.listen-address={host}:{port}",
            "--web.enable-lifecycle",
            "--log.level=warn",
            *flags,
        ]
        if web_config is not None:
            path = folder / "web.yml"
            path.touch(mode=0o600)
            path.write_text(yaml.safe_dump(dict(web_config)), encoding="utf-8")
            command.append(f"--web.config.file={path}")
        secure = web_config is not None and "tls_server_config" in web_config
        server = cls(folder, command, host, port, "https" if secure else "http")
        if targets and web_config is None:
            try:
                wait_until(server._has_scraped, READY_WITHIN_SECONDS, "Prometheus' first scrape")
            except BaseException:
                server.stop()
                raise
        return server

    def set_targets(self, targets: Sequence[Target]) -> None:
        """Replace what is scraped; Prometheus takes it up every 5 s, and marks series of lost targets stale."""
        write_targets(self.folder / "targets.json", targets)

    def _has_scraped(self) -> bool:
        """Return whether any scrape, successful or not, has been stored."""
        with requests.Session() as session:
            session.trust_env = False  # no proxy on loopback
            response = session.get(f"{self.url}/api/v1/query", params={"query": "up"}, timeout=READY_WITHIN_SECONDS)
        return bool(response.json()["data"]["result"])

    def _start(self) -> Process:
        return Process.start(
            "prometheus",
            self._command,
            log=self.folder / "prometheus.log",
            folder=self.folder,
            # Its heap is small, so collecting garbage less often costs little memory, and saves CPU time.
            env={**os.environ, "GOGC": "400", "GOMAXPROCS": "2"},
            # With basic authentication, even the readiness endpoint returns 401.
            ready=http_ready(f"{self.url}/-/ready", statuses=(200, 401)),
        )


def write_targets(path: Path, targets: Sequence[Target]) -> None:
    """Atomically write a file for Prometheus's file-based service discovery."""
    groups = [{"targets": [target.address], "labels": dict(target.labels)} for target in targets]
    part = path.with_suffix(".part")
    part.write_text(json.dumps(groups), encoding="utf-8")
    part.replace(path)
