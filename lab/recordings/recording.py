"""A recording, its file, and the truth that follows from its clients' measurements."""

import gzip
import json
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean, quantiles
from typing import NamedTuple

from lab.real_servers.locations import ROOT
from lab.recordings.load import Response, State
from trimtab_common.signals import Signal

FOLDER = ROOT / "tests" / "recordings"
WINDOW_SECONDS = 60
"""The end of a recording that is compared with the truth. The time before it lets the load settle."""


class Series(NamedTuple):
    """A series' labels, including `__name__`, and its value in each scrape; None where it was missing."""

    labels: dict[str, str]
    values: list[float | None]


@dataclass(frozen=True)
class Recording:
    """One server in one state. Times are in seconds since the load began.

    Args:
        version: the name and version of the program that exports the metrics.
        options: how it was set up.
        probes: the health checks that it answered besides `responses`.
    """

    version: str
    options: str
    scraped_at: list[float]
    series: list[Series]
    responses: list[Response]
    probes: int

    def truth(self) -> dict[Signal, float]:
        """Return what the clients measured in the last `WINDOW_SECONDS`. The quantile is the p95."""
        end = self.scraped_at[-1]
        start = end - WINDOW_SECONDS
        completed = [response for response in self.responses if start < response.sent_at + response.seconds <= end]
        latencies = [response.seconds for response in completed]
        overlaps = [min(sent_at + seconds, end) - max(sent_at, start) for sent_at, seconds, _ in self.responses]
        return {
            Signal.RATE: len(completed) / WINDOW_SECONDS,
            Signal.LATENCY: fmean(latencies),
            Signal.LATENCY_QUANTILE: quantiles(latencies, n=20, method="inclusive")[-1],
            Signal.ERRORS: fmean(response.failed for response in completed),
            Signal.IN_FLIGHT: sum(max(overlap, 0.0) for overlap in overlaps) / WINDOW_SECONDS,
        }


def save_recording(server: str, state: State, recording: Recording) -> None:
    """Write a recording to its file."""
    text = json.dumps(asdict(recording), separators=(",", ":"))
    recording_path(server, state).write_bytes(gzip.compress(text.encode(), mtime=0))


def load_recording(server: str, state: State) -> Recording:
    """Read a recording from its file."""
    fields = json.loads(gzip.decompress(recording_path(server, state).read_bytes()))
    fields["series"] = [Series(*series) for series in fields["series"]]
    fields["responses"] = [Response(*response) for response in fields["responses"]]
    return Recording(**fields)


def recording_path(server: str, state: State) -> Path:
    """Return the path of a recording's file."""
    return FOLDER / f"{server}.{state}.json.gz"
