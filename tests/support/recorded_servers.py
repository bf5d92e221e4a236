"""Replay the recordings of real servers into Prometheus."""

import re

from support.remote_write import sample, staleness_marker, write

from lab.recordings.load import State
from lab.recordings.recording import load_recording
from trimtab_common.policy.presets import load_preset

SETTLED_SCRAPE = 2
"""The index of the first scrape after a recording's load has settled."""


def replay(url, recording, target, end):
    """Store a recording as Prometheus would have scraped it from a target with these labels, until the time `end`."""
    times = [end - recording.scraped_at[-1] + at for at in recording.scraped_at]
    rows = []
    for labels, values in recording.series:
        own = {f"exported_{name}" if name in target else name: value for name, value in labels.items()}
        samples = [
            staleness_marker(at) if value is None else sample(value, at)
            for at, value, previous in zip(times, values, [None, *values], strict=False)
            if value is not None or previous is not None
        ]
        rows.append((own | target, samples, []))
    write(url, rows)


def steady_series(server):
    """Return what a preset reads of a server's failing state as (name, labels, value at first, rise per second).

    Such series can be stored for any duration, and at any scrape interval.
    """
    recording = load_recording(server.name, State.FAILING)
    preset = load_preset(server.preset)
    queries = " ".join([*preset.queries.values(), preset.age, *preset.requires])
    seconds = recording.scraped_at[-1] - recording.scraped_at[SETTLED_SCRAPE]
    steady = []
    for labels, values in recording.series:
        name = labels["__name__"]
        is_selected = all(labels.get(label, value) == value for label, value in server.selector.items())
        if not (is_selected and re.search(rf"\b{name}\b", queries)) or name == "up" or values[-1] is None:
            continue
        own = {label: value for label, value in labels.items() if label != "__name__"}
        if f"rate({name}{{" in queries:
            steady.append((name, own, 0.0, (values[-1] - (values[SETTLED_SCRAPE] or 0.0)) / seconds))
        else:
            steady.append((name, own, values[-1], 0.0))
    return steady
