"""Replay the recordings of real servers into Prometheus."""

from support.remote_write import sample, staleness_marker, write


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
