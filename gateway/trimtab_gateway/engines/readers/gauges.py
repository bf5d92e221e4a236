"""Values that a profile names, in JSON or in Prometheus's format."""

import re
from collections.abc import Callable, Mapping

from trimtab_gateway.engines.readers.parsing import MAX_REQUESTS, read_object, read_samples, to_number
from trimtab_gateway.engines.reading import EngineReading, Reading

type ReadValues = Callable[[bytes, str, float], list[float | None]]
"""Returns the samples of a name in a page. One outside 0 to the limit is None."""


def read_prometheus(page: bytes, name: str, limit: float) -> list[float | None]:
    """Return the samples of a gauge."""
    return [value for _, value in read_samples(page, name.encode(), limit)]


def read_json(page: bytes, name: str, limit: float) -> list[float | None]:
    """Return the number under a key such as `queue.size`, or the length of the list there."""
    value: object = read_object(page)
    for key in name.split("."):
        value = value.get(key) if isinstance(value, dict) else None
    return [to_number(len(value) if isinstance(value, list) else value, limit)]


def parse(read: ReadValues, names: Mapping[str, str], page: bytes) -> Reading:
    """Return the load as that of one engine, because a request cannot choose a rank."""

    def value_of(field: str, limit: float, merge: Callable[[list[float]], float]) -> float | None:
        samples = read(page, names[field], limit) if field in names else []
        values = [value for value in samples if value is not None]
        return merge(values) if values and len(values) == len(samples) else None

    engine = EngineReading(
        running=value_of("running", MAX_REQUESTS, sum),
        waiting=value_of("waiting", MAX_REQUESTS, sum),
        kv_usage=value_of("kvCacheUsage", 1.0, max),
        slots=value_of("slots", MAX_REQUESTS, sum) or None,
    )
    return Reading() if engine == EngineReading() else Reading((engine,))


def parse_busy(pattern: re.Pattern[bytes], page: bytes) -> Reading:
    """Return one running request if a page says that its server is busy, and otherwise none."""
    return Reading((EngineReading(running=1.0 if pattern.search(page) else 0.0),)) if page else Reading()
