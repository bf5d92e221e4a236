"""The one description of a service, whether it comes from flags, a policy file or the ranking. This module is pure."""

from dataclasses import dataclass, field, fields, replace
from typing import TYPE_CHECKING

from trimtab.contract import GatewaySettings
from trimtab_common.policy.gateway_settings import gateway_settings
from trimtab_gateway.pool.limits import ServiceLimits, resolve_limits

if TYPE_CHECKING:
    from trimtab_common.policy.schema import Concurrency, Spec


@dataclass(frozen=True, slots=True)
class ServiceSettings(GatewaySettings):
    """The settings that a ranking carries, and those that only this process knows.

    Attributes:
        concurrency: gives the concurrency limit while no ranking does.
        server_name: the name in the servers' certificates.
        has_openai_api: whether the servers list their models as OpenAI does, even if they are not scheduled as LLMs.
        has_stated_slo: whether the user chose the targets in `admission`. If not, they only pace requests.
        may_hold_tasks: whether `admission` makes submissions wait, which it does not if only slots imply it.
        may_infer_slots: whether requests may wait for a limit that the gateway has learned.
        notices: a sentence for each stated setting that does not apply to these servers.
        limits: the slots and limits that follow from the other settings.
    """

    concurrency: Concurrency | None = None
    server_name: str = ""
    has_openai_api: bool = False
    has_stated_slo: bool = True
    may_hold_tasks: bool = True
    may_infer_slots: bool = True
    notices: tuple[str, ...] = ()
    limits: ServiceLimits = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "limits", resolve_limits(self))

    @classmethod
    def from_policy(cls, spec: Spec) -> ServiceSettings:
        """Return what a policy says about its service. Only the controller can find an adaptive limit."""
        concurrency = None if spec.concurrency is None or spec.concurrency.adaptive else spec.concurrency
        server_name = None if spec.routing is None else spec.routing.serverName
        return cls(concurrency=concurrency, server_name=server_name or "").updated_with(gateway_settings(spec))

    def updated_with(self, published: GatewaySettings) -> ServiceSettings:
        """Return these settings with all those that a ranking carries replaced."""
        return replace(self, **{each.name: getattr(published, each.name) for each in fields(GatewaySettings)})

    @property
    def lists_models(self) -> bool:
        """Whether the servers have OpenAI's routes. That decides what a key may do, so no limit may change it."""
        return self.llm or self.has_openai_api
