"""Read the user's requests, in the Batch API's format. Unlike a batch, they may stream and have different paths."""

from pathlib import Path
from typing import NamedTuple

from trimtab_common.errors import ConfigError
from trimtab_gateway.commands.compare.player import Request
from trimtab_gateway.jobs.batches.lines import BadLine, LineSplitter, parse_object

EXAMPLE_LINE = '{"url": "/v1/embeddings", "body": {...}}'


class Line(NamedTuple):
    """One request of the file. Sorting by `similarity_key` puts those of similar cost side by side."""

    number: int
    request: Request
    similarity_key: tuple[str, str, int]


def read_lines(path: str) -> list[Line]:
    """Return all requests of a file. Raise `ConfigError` for the first invalid line."""
    splitter = LineSplitter()
    try:
        texts = splitter.split(Path(path).expanduser().read_bytes()) + splitter.split(b"")
    except OSError as error:
        raise ConfigError(f"--requests {path}: {error.strerror}") from error
    if not texts:
        raise ConfigError(f"--requests {path}: it is empty")
    lines = []
    for number, text in texts:
        try:
            lines.append(_parse_line(number, text))
        except (BadLine, ValueError) as error:
            raise ConfigError(
                f"--requests {path}, line {number}: {error} "
                f"Use the Batch API's format (JSON Lines), with one request on each line: {EXAMPLE_LINE}"
            ) from error
    return lines


def _parse_line(number: int, text: str) -> Line:
    fields = parse_object(text)
    url = fields.get("url")
    body = fields.get("body")
    if str(fields.get("method", "POST")).upper() != "POST":
        raise ValueError("method must be POST.")
    if not (isinstance(url, str) and url.strip() and url.isprintable()) or "//" in url.partition("?")[0]:
        raise ValueError("url must be a path, such as /v1/embeddings.")
    if not isinstance(body, dict):
        raise ValueError("body must be a JSON object.")
    path = "/" + url.strip().removeprefix("/")
    return Line(number, Request(path, body), (path, str(body.get("model")), len(text)))
