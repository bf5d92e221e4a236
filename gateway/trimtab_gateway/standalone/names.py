"""Parses `NAME=URL,URL`, and works out which services such entries form. This module is pure."""

import re
import unicodedata
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from trimtab_gateway.request.service_names import service_name_of
from trimtab_gateway.standalone.urls import parse_server_url, split_urls, without_credentials

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:/-]{0,255}")
_URL_SYNTAX = re.compile(r"://|:\d+/|[?#@]")


class Entry(NamedTuple):
    """A listed server, and the name of its service as the user has written it, if any."""

    name: str | None
    url: str

    def describe(self) -> str:
        """Return the entry for a message."""
        return without_credentials(self.url if self.name is None else f"{self.name}={self.url}")


@dataclass(slots=True)
class NamedServices:
    """The services that the user has named.

    Attributes:
        service_of: the service of each URL that has a name.
        given_names: the names of each service, as the user has written them.
        problem: describes a server that two services claim. It stays in the first.
    """

    service_of: dict[str, str] = field(default_factory=dict)
    given_names: dict[str, tuple[str, ...]] = field(default_factory=dict)
    problem: str = ""


def split_entries(text: str) -> list[Entry]:
    """Return the unchecked entries of one argument or line. A name applies up to the next one."""
    entries = []
    name = None
    compact = "=".join(part.strip() for part in unicodedata.normalize("NFKC", text).split("="))
    for word in split_urls(compact):
        url = word
        if _starts_with_name(word):
            name, url = (part.strip("\"'") for part in word.split("=", 1))
        entries.append(Entry(name, url))
    return entries


def _starts_with_name(word: str) -> bool:
    """Tell `org/model=host:8000` from a URL that contains an equals sign, such as `host/tenant=a`."""
    name, separator, url = word.partition("=")
    return bool(separator) and not _URL_SYNTAX.search(name) and ("/" not in name or ":" in url)


def parse_entry(entry: Entry, own_url: str) -> Entry:
    """Return an entry with its URL in the usual spelling. Raise `ValueError` if the gateway cannot use it."""
    if entry.name is not None and not (_NAME.fullmatch(entry.name) and entry.url):
        raise ValueError("expected NAME=URL,URL without spaces, and a name of ASCII letters, digits and - _ . : /")
    return Entry(entry.name, parse_server_url(entry.url, own_url))


def name_services(entries: Iterable[Entry]) -> NamedServices:
    """Group the named entries. Names with the same servers share one service, so that slots are counted once."""
    groups: dict[str, list[tuple[str, str]]] = {}
    for name, url in entries:
        if name:
            groups.setdefault(service_name_of(name), []).append((name, url))
    named = NamedServices()
    by_urls: dict[frozenset[str], str] = {}
    for group, members in groups.items():
        service = by_urls.setdefault(frozenset(url for _, url in members), group)
        names = (*named.given_names.get(service, ()), *(name for name, _ in members))
        named.given_names[service] = tuple(dict.fromkeys(names))
        for _, url in members:
            if (owner := named.service_of.setdefault(url, service)) != service:
                named.problem = (
                    f"{url} belongs to {owner}, and cannot also be in {service}; "
                    "list it once, or give both names the same servers"
                )
    return named
