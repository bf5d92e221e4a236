"""Run a real RabbitMQ with its management API, entirely on loopback. `hack/servers.sh` installs it."""

import json
import os
import secrets
from contextlib import ExitStack
from http import HTTPStatus
from pathlib import Path
from typing import Any
from urllib.parse import quote

import requests

from lab.ports import free_port
from lab.process import Process, Service, http_ready, tcp_ready
from lab.real_servers.gguf_servers import PROGRAMS

INSTALLATION = PROGRAMS / "rabbitmq-server"
HOST = "127.0.0.1"
NODE = "rabbit@localhost"
ADMINISTRATOR = "admin"
MONITOR = "trimtab"
"""The user that the manual asks for: it has the tag `monitoring`, and may neither read nor write any queue."""
STATISTICS_INTERVAL_MILLISECONDS = 100
"""Tests wait for the statistics before each tick, which would take up to 5 s with the default."""
SAMPLE_SECONDS = 1
"""How often the management API takes over the statistics. It accepts no less."""
SAMPLE_LEVELS = ("global", "basic", "detailed")
TIMEOUT_SECONDS = 60.0


class RabbitMq(Service):
    """A running node, with its files in `folder`. Also a context manager.

    Raises:
        LabError: it did not start.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._password = secrets.token_hex()
        self._amqp_port = free_port()
        self._management_port = free_port()
        self._distribution_port = free_port()
        self._epmd_port = free_port()
        self._write_configuration()
        with ExitStack() as on_failure:
            self._epmd = on_failure.enter_context(self._start_epmd())
            self.process = self._start()
            on_failure.pop_all()

    def stop(self) -> None:
        """Stop the node and its port mapper. A clean shutdown takes seconds, and nothing needs it."""
        self.process.kill()
        self._epmd.kill()

    def add_virtual_host(self, name: str) -> VirtualHost:
        """Create a virtual host, in which the monitoring user has empty permissions."""
        self.request("PUT", "vhosts", name)
        for user, pattern in ((ADMINISTRATOR, ".*"), (MONITOR, "^$")):
            self.request("PUT", "permissions", name, user, body=dict.fromkeys(("configure", "write", "read"), pattern))
        path = quote(name, safe="")
        return VirtualHost(
            self,
            name,
            url=f"amqp://{ADMINISTRATOR}:{self._password}@{HOST}:{self._amqp_port}/{path}",
            management_url=f"http://{MONITOR}:{self._password}@{HOST}:{self._management_port}/{path}",
        )

    def request(self, method: str, *path: str, body: object = None) -> Any:
        """Call the management API as the administrator, and return its answer; None if it is empty or a 404."""
        url = "/".join([self._api_url, *(quote(part, safe="") for part in path)])
        auth = ADMINISTRATOR, self._password
        response = requests.request(method, url, json=body, auth=auth, timeout=TIMEOUT_SECONDS)
        if response.status_code == HTTPStatus.NOT_FOUND:
            return None
        response.raise_for_status()
        return response.json() if response.content else None

    @property
    def _api_url(self) -> str:
        return f"http://{HOST}:{self._management_port}/api"

    def _write_configuration(self) -> None:
        settings = {
            "listeners.tcp.default": f"{HOST}:{self._amqp_port}",
            "management.tcp.ip": HOST,
            "management.tcp.port": self._management_port,
            "distribution.listener.interface": HOST,
            "collect_statistics_interval": STATISTICS_INTERVAL_MILLISECONDS,
            **{f"management.sample_retention_policies.{level}.minute": SAMPLE_SECONDS for level in SAMPLE_LEVELS},
            "definitions.import_backend": "local_filesystem",
            "definitions.local.path": self.folder / "users.json",
        }
        tags = {ADMINISTRATOR: "administrator", MONITOR: "monitoring"}
        users = [{"name": name, "password": self._password, "tags": [tag]} for name, tag in tags.items()]
        self.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        (self.folder / "rabbitmq.conf").write_text("".join(f"{name} = {value}\n" for name, value in settings.items()))
        (self.folder / "users.json").write_text(json.dumps({"users": users}))
        (self.folder / "enabled_plugins").write_text("[rabbitmq_management].\n")

    def _start_epmd(self) -> Process:
        """Start Erlang's port mapper. RabbitMQ's own would listen on every interface, and outlive the node."""
        command = [str(INSTALLATION / "bin/epmd"), "-address", HOST, "-port", str(self._epmd_port)]
        return Process.start("epmd", command, log=self.folder / "epmd.log", ready=tcp_ready(HOST, self._epmd_port))

    def _start(self) -> Process:
        erlang_flags = [
            # A node that already has its name skips RabbitMQ's trials of the distribution port on every interface.
            f"-sname {NODE} -start_epmd false",
            f"-kernel inet_dist_use_interface {{{HOST.replace('.', ',')}}}",
            f"-kernel inet_dist_listen_min {self._distribution_port}",
            f"-kernel inet_dist_listen_max {self._distribution_port}",
            "+sbwt none +sbwtdcpu none +sbwtdio none",  # idle schedulers would otherwise spin
        ]
        env = {
            "HOME": str(self.folder),
            "PATH": os.pathsep.join([str(INSTALLATION / "bin"), os.defpath]),
            "LANG": "C.UTF-8",
            "ERL_EPMD_ADDRESS": HOST,
            "ERL_EPMD_PORT": str(self._epmd_port),
            "RABBITMQ_NODENAME": NODE,
            "RABBITMQ_DIST_PORT": str(self._distribution_port),
            "RABBITMQ_CONFIG_FILE": str(self.folder / "rabbitmq.conf"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self.folder / "enabled_plugins"),
            "RABBITMQ_MNESIA_BASE": str(self.folder / "data"),
            "RABBITMQ_LOG_BASE": str(self.folder),
            "RABBITMQ_LOGS": "-",
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": " ".join(erlang_flags),
        }
        command = [str(INSTALLATION / "lib/rabbitmq/sbin/rabbitmq-server")]
        log = self.folder / "rabbitmq.log"
        # The AMQP listener opens last, once the users have been imported.
        probes = tcp_ready(HOST, self._amqp_port), http_ready(f"{self._api_url}/whoami", [HTTPStatus.UNAUTHORIZED])
        return Process.start(
            "rabbitmq", command, log=log, env=env, folder=self.folder, ready=lambda: all(probe() for probe in probes)
        )


class VirtualHost:
    """A virtual host, which keeps a test's queues apart from those of other tests.

    Attributes:
        url: the AMQP URL, for producers and workers.
        management_url: the content of a policy's `urlFile`.
    """

    def __init__(self, server: RabbitMq, name: str, *, url: str, management_url: str) -> None:
        self.name = name
        self.url = url
        self.management_url = management_url
        self._server = server

    def read_queue(self, name: str) -> dict[str, Any]:
        """Return a queue's latest statistics; empty if it does not exist."""
        return self._server.request("GET", "queues", self.name, name) or {}
