"""Probes besides those of the probed state."""

from threading import Event

from lab.real_servers.throttle import run_in_background
from lab.recordings.load import Request, send
from lab.recordings.server import Site

PAUSE_SECONDS = 0.2


def start_probing(site: Site, url: str, probe: Request) -> None:
    """Send one probe at a time until the recording ends."""

    def send_probes(end: Event) -> None:
        while not end.wait(PAUSE_SECONDS):
            send(url, probe)

    site.cleanup.enter_context(run_in_background(send_probes))
