"""The options of a backtest."""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplayOptions:
    """The command-line options of a backtest.

    Args:
        policy_folder: the policy folder, if given. Otherwise `init`'s folder, or else discovery, is used.
        since: the start of the period.
        until: the end of the period.
        namespace: the namespaces of the services; empty for all.
        slo: objectives that override the policies' own, as typed.
        example: use the bundled history.
        save: a file in which to cache the history.
        from_file: a saved history to read instead of Prometheus.
        gpu_hour: the price of one GPU-hour.
        suggest: also try changes to the policies.
        write: apply each policy's first suggested change to its file.
        html: a file to which to write an HTML report.
    """

    policy_folder: str | None = None
    since: str | None = None
    until: str | None = None
    namespace: Sequence[str] = ()
    slo: Sequence[str] = ()
    example: bool = False
    save: str | None = None
    from_file: str | None = None
    gpu_hour: float | None = None
    suggest: bool = False
    write: bool = False
    html: str | None = None
    as_json: bool = False

    @property
    def has_suggestions(self) -> bool:
        """Whether changes to the policies are tried."""
        return self.suggest or self.write
