"""Scrape a metrics page as Prometheus does: at a fixed interval, on a kept connection, and with a timeout."""

import re
import time
from typing import NamedTuple

import requests

INTERVAL_SECONDS = 5
"""Also the timeout, which Prometheus does not allow to be longer."""

type Labels = tuple[tuple[str, str], ...]
"""A series' sorted labels, including `__name__`."""

_HEADERS = {"Accept": "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1"}
_LABEL = r'(\w+)="((?:[^"\\]|\\.)*)"'
_SAMPLE = re.compile(rf"(?P<name>[a-zA-Z_:][\w:]*)(?P<labels>\{{(?:\s*{_LABEL}\s*,?)*\}})?\s+(?P<value>\S+)")


class Scrape(NamedTuple):
    """One scrape. Its samples have the time at which it began, and its page is empty if it failed."""

    at: float
    seconds: float
    page: str

    def samples(self) -> dict[Labels, float]:
        """Return the page's samples, and those that Prometheus adds."""
        up = float(bool(self.page))
        return parse_page(f"{self.page}\nup {up}\nscrape_duration_seconds {self.seconds:.4f}")


def run_scraper(url: str, origin: float, seconds: int) -> list[Scrape]:
    """Scrape for `seconds` from the monotonic time `origin`."""
    scrapes = []
    with requests.Session() as session:
        session.trust_env = False
        for due in range(0, seconds + 1, INTERVAL_SECONDS):
            time.sleep(max(origin + due - time.monotonic(), 0.0))
            began = time.monotonic()
            page = _fetch(session, url)
            scrapes.append(Scrape(round(began - origin, 3), time.monotonic() - began, page))
    return scrapes


def parse_page(page: str) -> dict[Labels, float]:
    """Return a page's samples. Unlike prometheus_client's parser, this keeps the name of a counter without `_total`."""
    samples = {}
    for match in filter(None, map(_SAMPLE.match, page.splitlines())):
        labels = [(name, value) for name, value in re.findall(_LABEL, match["labels"] or "") if value]
        samples[tuple(sorted([("__name__", match["name"]), *labels]))] = float(match["value"])
    return samples


def _fetch(session: requests.Session, url: str) -> str:
    try:
        try:
            response = session.get(url, headers=_HEADERS, timeout=INTERVAL_SECONDS)
        except requests.ConnectionError:  # Go also repeats a GET whose idle connection the server has just closed
            response = session.get(url, headers=_HEADERS, timeout=INTERVAL_SECONDS)
    except requests.RequestException:
        return ""
    return response.text if response.ok else ""
