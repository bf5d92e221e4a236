"""The names by which a request refers to state, as keys of the table. This module is pure."""

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from hashlib import blake2b
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote_plus

from trimtab_gateway.profiles.profile import StateRules
from trimtab_gateway.request.document import Excerpt
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.ids import MAX_IDS, ids_in_json, ids_in_url

MAX_FILES = 32
"""The files that are taken from one body, such as a batch of images."""


class Names(NamedTuple):
    """The keys of one request's names.

    Attributes:
        ids: what a server may have issued.
        sessions: what the client has chosen, the one that decides first.
        file_scope: the session within which a file's name is unique; empty if it is so everywhere.
        url_ids: the random ids among `ids` that are in the URL.
    """

    ids: tuple[str, ...] = ()
    sessions: tuple[str, ...] = ()
    files: tuple[str, ...] = ()
    file_scope: str = ""
    url_ids: tuple[str, ...] = ()

    @property
    def all_keys(self) -> tuple[str, ...]:
        """The keys of all three kinds."""
        return (*self.ids, *self.sessions, *self.files)


def find_names(
    request: Request, path_values: Mapping[str, str], body: Excerpt, rules: StateRules, *, has_random_ids: bool
) -> Names:
    """Return the names that a profile describes, and any random ids if `has_random_ids` is set."""
    query = parse_qsl(request.target.partition("?")[2]) if rules.ids or rules.client_ids else ()
    pairs = [*path_values.items(), *query, *body.fields.items()]
    ids = [value for name, value in pairs if name in rules.ids][:MAX_IDS]
    url_ids = ids_in_url(request.target) if has_random_ids else []
    if has_random_ids:
        ids += url_ids + ids_in_json(body.text)
    if not rules.has_sessions:
        return Names(id_keys(ids), url_ids=id_keys(url_ids))
    sessions = [_digest("client", request.owner, value) for name, value in pairs if name in rules.client_ids][:MAX_IDS]
    scope = ""
    if request.session:
        scope = _digest("session", request.owner, request.session)
        sessions.insert(0, scope)
    elif rules.files_collide:
        scope = _digest("address", request.owner, request.client_address)
        # A socket must reach its client's work, even if that was submitted in a session.
        sessions.insert(len(sessions) if request.is_read else 0, scope)
    if rules.sticky == "address":
        sessions.insert(0, _digest("sticky", request.owner, request.client_address))
    scope = scope if rules.files_collide else ""
    files = file_keys(f"{unquote_plus(request.target)}\n{body.text}", rules, scope)
    return Names(id_keys(ids), tuple(sessions), files, scope, id_keys(url_ids))


def id_keys(ids: Iterable[str]) -> tuple[str, ...]:
    """Return the keys of ids. Servers accept a UUID in either case, and without its hyphens."""
    return tuple(dict.fromkeys(_digest("id", each.lower().replace("-", "")) for each in ids))


def file_keys(text: str, rules: StateRules, scope: str) -> tuple[str, ...]:
    """Return the keys of the files that a URL or a body names."""
    names = [] if rules.files is None else list(dict.fromkeys(rules.files.findall(text)))
    return tuple(_digest("file", scope, name) for name in names[:MAX_FILES])


@lru_cache(maxsize=4096)
def cookie_for(policy: str, endpoint: str) -> str:
    """Return the NAME=VALUE that keeps a service's client on a server. It needs no table, and shows no address."""
    return f"trimtab-{_digest('cookie', policy)[:8]}={_digest('cookie', policy, endpoint)}"


def find_cookie(request: Request, policy: str) -> str:
    """Return a request's NAME=VALUE for a service; empty if it has none."""
    name = cookie_for(policy, "").partition("=")[0]
    match = re.search(f"{name}=[0-9a-f]+", request.cookies)
    return match[0] if match else ""


def _digest(*parts: str) -> str:
    """Return a key of fixed size, from which a random name cannot be restored."""
    return blake2b("\n".join(parts).encode(errors="replace"), digest_size=12).hexdigest()
