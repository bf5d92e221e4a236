"""Summarise what the controller has done, from the `decision` records in its log."""

import json
from itertools import groupby


def read_values(log):
    """Return the successive values of each field that the controller has changed."""
    values = {}
    for line in log.read_text().split("\n")[:-1]:  # the last one may be incomplete
        record = json.loads(line)
        for change in record["changes"] if record["event"] == "decision" else ():
            values.setdefault(change["field"], [change["before"]]).append(change["after"])
    return {field: [value for value, _ in groupby(series) if value is not None] for field, series in values.items()}


def summarise(log):
    """Return a line each for the weights, the queue's limit and the replicas."""
    values = read_values(log)
    weights = {field.removeprefix("weight "): series for field, series in values.items() if field.startswith("weight ")}
    lines = [f"weight of {pod}: between {min(series):.2f} and {max(series):.2f}" for pod, series in weights.items()]
    for field, label in (("limit", "the queue's limit"), ("minReplicas", "the HPA's minimum replicas")):
        lines.append(f"{label}: {' -> '.join(map(str, values.get(field, ['unchanged'])))}")
    return lines
