"""The interface of a membership source, which says which servers a service has, and the two simple sources."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Protocol

from trimtab.contract import Ranking
from trimtab_gateway.pool.identify import Inspection
from trimtab_gateway.profiles.profile import Profile


@dataclass(frozen=True, slots=True)
class Member:
    """A server that exists.

    Attributes:
        endpoint: its address in the form of the ranking, such as `http://10.0.0.7:8000`.
        ready_at: the Unix time at which its pod became ready; None if the source does not know about pods.
        is_terminating: whether it is shutting down, which makes it a last resort.
        is_last_resort: whether the source has another reason to keep requests from it.
        cache_tokens: the size of its prefix cache, if the source knows it.
        description: what else the source knows about it, for the dashboard.
        engines: the number of its data-parallel ranks, if the source knows that it has several.
        is_asleep: whether it sleeps when it joins the pool.
        profile: what it is, if the source recognises servers that list no models; `http` if it has no such profile.
        inspection: what the watcher has found out about a listed URL; None for any other server.
        is_draining: whether it is a pod that gets only follow-ups.
        app_models: those that it lists at its application's own route, if requests are routed by them.
    """

    endpoint: str
    ready_at: float | None = None
    is_terminating: bool = False
    is_last_resort: bool = False
    cache_tokens: int | None = None
    description: str = ""
    engines: int | None = None
    is_asleep: bool = False
    profile: Profile | None = None
    inspection: Inspection | None = None
    is_draining: bool = False
    app_models: tuple[str, ...] = ()


def listed_member(endpoint: str, inspection: Inspection, generic: Profile, *, has_identified_peer: bool) -> Member:
    """Return a listed URL as a member of a pool. It is a last resort while another one is a safer choice."""
    identity = inspection.identity
    # A server that has restarted may have fewer ranks, and answers 400 to the others.
    has_ranks = inspection.is_identified and (identity.engines or 1) > 1
    return Member(
        endpoint,
        ready_at=inspection.came_up_at,
        is_last_resort=has_identified_peer and not inspection.is_identified,
        is_asleep=inspection.is_identified and identity.is_asleep,
        cache_tokens=identity.cache_tokens,
        description=identity.describe(),
        engines=identity.engines if has_ranks else None,
        profile=identity.profile or generic,
        inspection=inspection,
    )


class MembershipSource(Protocol):
    """Knows the servers of one service. A source whose servers change by themselves then calls `Pool.update`."""

    @property
    def name(self) -> str:
        """The source's name in the log."""

    @property
    def problem(self) -> str:
        """Why it does not know the servers although it should, with the next step; empty otherwise."""

    @property
    def is_loading(self) -> bool:
        """Whether its first answer is still outstanding, so that a gateway that is starting should wait."""

    @property
    def lists_draining(self) -> bool:
        """Whether it lists a server until that is gone. If not, the pool drains each server that it leaves out."""

    def members(self, ranking: Ranking | None) -> Sequence[Member] | None:
        """Return the servers, or None if the next source should be asked."""


class RankingMembership:
    """The servers that the controller has published."""

    name = "the ranking"
    problem = ""
    is_loading = lists_draining = False

    def members(self, ranking: Ranking | None) -> Sequence[Member] | None:
        """Return the ranking's servers, best first."""
        if ranking is None:
            return None
        rows = () if ranking.asleep else ranking.endpoints  # those of a cold start do not serve yet
        return [Member(row.endpoint) for row in sorted(rows, key=attrgetter("rank"))]


@dataclass(slots=True)
class StaticMembership:
    """Servers that the user has listed.

    Attributes:
        listed: None if there is no list.
    """

    name: str
    listed: Sequence[Member] | None = None
    problem: str = ""
    is_loading: bool = False
    lists_draining = False

    def members(self, ranking: Ranking | None) -> Sequence[Member] | None:  # noqa: ARG002 - part of the interface
        """Return the listed servers."""
        return self.listed


def fallback_membership(endpoints: Iterable[str]) -> StaticMembership:
    """Return the source for the servers of `--fallback`."""
    return StaticMembership("--fallback", [Member(endpoint) for endpoint in dict.fromkeys(endpoints)] or None)
