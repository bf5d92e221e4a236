"""Several teams on one daemon: a Prometheus that knows them all, and says anything, and their policies."""

import contextlib
import json
import re
import socket
import threading
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

import yaml

from trimtab._clock import SYSTEM_CLOCK

INTERVAL_SECONDS = 1
VALUES = {"up": 1.0, "team_rate": 10.0, "team_latency": 0.05, "team_in_flight": 1.0}


def policy(team, **spec):
    """The policy of one team: three instances by address, a ranking and a limit."""
    signals = {"rate": "team_rate", "latency": "team_latency", "inFlight": "team_in_flight"}
    return {
        "apiVersion": "trimtab/v1",
        "kind": "LoadPolicy",
        "metadata": {"name": team, "namespace": "models"},
        "spec": {
            "interval": f"{INTERVAL_SECONDS}s",
            "instances": {"selector": {"service": team}, "key": "instance", "endpoint": "http://{instance}"},
            "signals": {name: {"query": f"max by ($by) ({metric}{{$selector}})"} for name, metric in signals.items()},
            "routing": {},
            "concurrency": {"queue": team},
            **spec,
        },
    }


def write(folder, **texts):
    """Policy files by name; what is no text is written as YAML. Each file is there whole or not at all."""
    folder.mkdir(exist_ok=True)
    for name, text in texts.items():
        part = folder / f"{name}.part"
        part.write_text(text if isinstance(text, str) else yaml.safe_dump(text))
        part.replace(folder / f"{name}.yaml")


def answer(query, clock=SYSTEM_CLOCK):
    """What an honest Prometheus with three instances of each team says."""
    teams = re.search(r'service=~?"([^"]*)"', query)
    found = next((value for name, value in VALUES.items() if re.search(rf"\b{name}\b", query)), None)
    value = clock.time() if "timestamp(" in query else found
    result = [
        {"metric": {"service": team, "instance": f"10.0.{index}.{n}:80"}, "value": [clock.time(), str(value)]}
        for index, team in enumerate(teams.group(1).split("|") if teams and value is not None else ())
        for n in range(1, 4)
    ]
    return {"status": "success", "data": {"resultType": "vector", "result": result}}


class TeamPrometheus:
    """Serves `say(query)` under any prefix of `/api/`, either as JSON or as raw bytes with `headers`."""

    def __init__(self, clock=SYSTEM_CLOCK):
        self.answer = partial(answer, clock=clock)
        self.say, self.headers, self.asked = self.answer, {}, []
        self._connections = []
        outer = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True  # or each reply waits 40 ms for a delayed ACK

            def setup(self):
                super().setup()
                outer._connections.append(self.connection)

            def do_GET(self):
                outer.asked.append((self.path, dict(self.headers)))
                said = outer.say(parse_qs(urlsplit(self.path).query).get("query", [""])[0])
                body = said if isinstance(said, bytes) else json.dumps(said).encode()
                self.send_response(200)
                for name, value in {"Content-Length": str(len(body)), **outer.headers}.items():
                    self.send_header(name, value)
                self.end_headers()
                with contextlib.suppress(OSError):
                    self.wfile.write(body)

            def log_message(self, *_):
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        self._server.handle_error = lambda *_: None
        self.url = f"http://127.0.0.1:{self._server.server_address[1]}"
        threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True).start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop()

    def stop(self):
        """Refuse new connections and close the open ones, which also ends their threads."""
        self._server.shutdown()
        self._server.server_close()
        for connection in self._connections:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
