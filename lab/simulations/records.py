"""Store the results of a simulation's scenes, one line of JSON each."""

import json
import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from enum import Enum
from pathlib import Path
from typing import Any

from lab.process import LabError


def store[Result](results: Iterable[Result], path: Path | None, reference: Path | None = None) -> Iterator[Result]:
    """Yield each result once it is in the file, and then print how many are not among those of the reference."""
    if path is None and reference is None:
        yield from results
        return
    known = _read_comparable(reference) if reference else set()
    differences = []
    with (path or Path(os.devnull)).open("w", encoding="utf-8") as file:
        for result in results:
            line = to_line(result)
            print(line, file=file, flush=True)
            differences.append(_comparable(line) not in known)
            yield result
    if reference:
        print(f"{sum(differences)} of {len(differences)} results differ from those in {reference}")


def _read_comparable(path: Path) -> set[str]:
    try:
        return set(map(_comparable, path.read_text(encoding="utf-8").splitlines()))
    except ValueError as error:
        raise LabError(f"{path} was not written by --out: {error}") from error


def _comparable(line: str) -> str:
    """Return a stored result without its CPU time, which varies between runs."""
    return json.dumps(json.loads(line, object_hook=lambda record: record | {"cpu_seconds": None}))


def to_line(result: Any) -> str:
    """Return a result as JSON, in its own format if it has one."""
    return str(result.to_json()) if hasattr(result, "to_json") else json.dumps(_to_plain(result))


def _to_plain(value: Any) -> Any:
    if is_dataclass(value):
        return {field.name: _to_plain(getattr(value, field.name)) for field in fields(value)}
    if hasattr(value, "_asdict"):
        return _to_plain(value._asdict())
    if isinstance(value, Mapping):
        return {str(key): _to_plain(each) for key, each in value.items()}
    if isinstance(value, set | frozenset):
        return sorted(map(_to_plain, value), key=json.dumps)
    if isinstance(value, Iterable) and not isinstance(value, str):
        return [_to_plain(each) for each in value]
    plain = value.value if isinstance(value, Enum) else value
    return _to_plain(vars(plain)) if hasattr(plain, "__dict__") else plain
