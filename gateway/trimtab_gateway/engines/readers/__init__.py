"""The parsers of the pages on which servers report their load. A profile names one as its `load.format`."""

import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

from trimtab_gateway.engines.readers import gauges, llamacpp, ollama, sglang, vllm
from trimtab_gateway.engines.reading import Reading, Setup


class Reader(NamedTuple):
    """The parsers of one page. They are pure, never raise, and leave out what is missing or invalid.

    Attributes:
        reports_queue: whether the page shows when the server is full, by its queue or its slots.
        reports_itl: whether it has the inter-token latency.
        refuses_when_busy: whether the server has no queue, and the page says only whether it is full.
        counts_all_work: whether the page covers both running and waiting work, and so shows when a task ends.
        slots: those that the profile gives as a number.
    """

    parse: Callable[[bytes], Reading] = lambda _: Reading()
    parse_setup: Callable[[bytes], Setup] = lambda _: Setup()
    reports_queue: bool = False
    reports_itl: bool = False
    refuses_when_busy: bool = False
    counts_all_work: bool = False
    slots: int | None = None


_BY_FORMAT = {
    "vllm": Reader(vllm.parse, vllm.parse_setup, reports_queue=True, reports_itl=True),
    "sglang": Reader(sglang.parse, sglang.parse_setup, reports_queue=True, reports_itl=True),
    "ollama": Reader(ollama.parse),
    "llama-cpp-router": Reader(llamacpp.parse_models),
}


def build_reader(load: Mapping[str, Any]) -> Reader:
    """Return the reader for a profile's section `load`."""
    page_format = load.get("format", "json")
    if not load:
        return Reader()
    if page_format in _BY_FORMAT:
        return _BY_FORMAT[page_format]
    if "busy" in load:
        return Reader(
            partial(gauges.parse_busy, re.compile(load["busy"].encode())), refuses_when_busy=True, counts_all_work=True
        )
    read = gauges.read_json if page_format == "json" else gauges.read_prometheus
    names = {field: name for field, name in load.items() if isinstance(name, str)}
    if "unfinished" in names:
        names["waiting"] = names["unfinished"]
    return Reader(
        partial(gauges.parse, read, names),
        reports_queue="waiting" in names or "slots" in names,
        counts_all_work="unfinished" in names or {"running", "waiting"} <= names.keys(),
        slots=None if "slots" in names else load.get("slots"),
    )
