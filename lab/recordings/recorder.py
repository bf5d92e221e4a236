"""Start a server, and load and scrape it at the same time."""

import re
import socket
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from http import HTTPStatus
from pathlib import Path

from lab.process import LabError, wait_until
from lab.real_servers.locations import ROOT
from lab.recordings.install import Installation
from lab.recordings.load import Load, Request, State, run_client, send
from lab.recordings.recording import WINDOW_SECONDS, Recording, Series
from lab.recordings.scraper import Scrape, run_scraper
from lab.recordings.server import Endpoints, Server, Site

SECONDS = WINDOW_SECONDS + 10
LOAD_TAIL_SECONDS = 5
"""How long the load outlasts the last scrape's start, so that this scrape also meets a loaded server."""
WARM_UP_SECONDS = 120.0
PROBERS = 20
"""Enough concurrent probes to outnumber the requests even on a server that answers none while its model runs."""


def record(server: Server, installation: Installation, state: State, pages: Path | None) -> Recording:
    """Record one state on a new server process. If `pages` is a folder, leave the last metrics page there.

    Raises:
        LabError: the server does not start, or does not answer.
    """
    with ExitStack() as cleanup:
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="rec", ignore_cleanup_errors=True)))
        endpoints = server.start(Site(installation.program, folder, state, cleanup))
        _await_success(endpoints, server.probe)
        if state is not State.FAILING:  # in which every request may fail
            _await_success(endpoints, server.loads[state].requests[0])
        load = server.loads[state]
        probing = Load((server.probe,), clients=PROBERS, period_seconds=PROBERS / server.probe_rps)
        probe_seconds = SECONDS if state is State.PROBED else 0
        origin = time.monotonic()
        with ThreadPoolExecutor(load.clients + PROBERS) as pool:
            probers = [
                pool.submit(run_client, endpoints.url, probing, number, origin, probe_seconds)
                for number in range(PROBERS)
            ]
            clients = [
                pool.submit(run_client, endpoints.url, load, number, origin, SECONDS + LOAD_TAIL_SECONDS)
                for number in range(load.clients)
            ]
            scrapes = run_scraper(endpoints.metrics_url, origin, SECONDS)
    if not any(scrape.page for scrape in scrapes):
        raise LabError(f"{server.name}: every scrape of {endpoints.metrics_url} failed")
    if pages is not None:
        (pages / f"{server.name}.{state}.txt").write_text(scrapes[-1].page, encoding="utf-8")
    return Recording(
        version=installation.version,
        options=server.options,
        scraped_at=[scrape.at for scrape in scrapes],
        series=_collect_series(scrapes, server.kept_metrics, folder),
        responses=sorted(response for client in clients for response in client.result()),
        probes=sum(len(prober.result()) for prober in probers),
    )


def _await_success(endpoints: Endpoints, request: Request) -> None:
    """Wait until a request succeeds, which also keeps a slow first request out of the recording."""
    wait_until(lambda: send(endpoints.url, request) == HTTPStatus.OK, WARM_UP_SECONDS, f"a 200 from {request.path}")


def _collect_series(scrapes: list[Scrape], kept_metrics: str, folder: Path) -> list[Series]:
    """Arrange the scrapes' samples by series, without this machine's paths and name."""
    is_kept = re.compile(f"{kept_metrics}|up$|scrape_duration_seconds$").match
    pages = [scrape.samples() for scrape in scrapes]
    return [
        Series({name: _anonymise(value, folder) for name, value in labels}, [page.get(labels) for page in pages])
        for labels in dict.fromkeys(labels for page in pages for labels in page)
        if is_kept(dict(labels)["__name__"])
    ]


def _anonymise(value: str, folder: Path) -> str:
    for path in (folder, ROOT, Path.home()):
        value = value.replace(str(path), "/path")
    return re.sub(rf"\b{re.escape(socket.gethostname())}\b", "host", value)
