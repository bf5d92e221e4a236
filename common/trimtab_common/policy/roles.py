"""The roles of prefill/decode disaggregation, and what each one leaves out of the capacity model's inputs."""

from enum import StrEnum

from trimtab_common.signals import Signal

ROLE_LABEL = "llm-d.ai/role"
"""The pod label that states a server's role. The servers' metrics do not show it."""
ROLE_SERIES_LABEL = "llm_d_ai_role"
"""Its name if Prometheus copies it to the series."""


class Role(StrEnum):
    """The part of each request that a pool of servers computes."""

    PREFILL = "prefill"
    DECODE = "decode"

    @property
    def opposite(self) -> Role:
        """The role of the other pool."""
        return Role.DECODE if self is Role.PREFILL else Role.PREFILL


FOREIGN_SIGNALS = {
    Role.PREFILL: (Signal.ITL, Signal.ITL_MEAN, Signal.ITL_QUARTILE),
    Role.DECODE: (Signal.PREFILL_TOKENS,),
}
"""A prefill server stops at the first token, and most counters of a decode server include transferred input tokens."""
