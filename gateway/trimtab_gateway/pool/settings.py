"""The one description of a service, whether it comes from flags, a policy file or the ranking. This module is pure."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING

from trimtab.contract import Admission, GatewaySettings
from trimtab_common.policy.gateway_settings import gateway_settings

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
    """

    concurrency: Concurrency | None = None
    server_name: str = ""
    has_openai_api: bool = False
    has_stated_slo: bool = True
    may_hold_tasks: bool = True
    may_infer_slots: bool = True
    notices: tuple[str, ...] = ()

    @classmethod
    def from_policy(cls, spec: Spec) -> ServiceSettings:
        """Return what a policy says about its service. Only the controller can find an adaptive limit."""
        concurrency = None if spec.concurrency is None or spec.concurrency.adaptive else spec.concurrency
        server_name = None if spec.routing is None else spec.routing.serverName
        return cls(concurrency=concurrency, server_name=server_name or "").updated_with(gateway_settings(spec))

    def updated_with(self, published: GatewaySettings) -> ServiceSettings:
        """Return these settings with all those that a ranking carries replaced."""
        return replace(self, **{field.name: getattr(published, field.name) for field in fields(GatewaySettings)})

    @property
    def slot_rules(self) -> Admission | None:
        """The rules by which predictions wait without `admission`; None if no slots are stated."""
        return Admission(slots=self.slots) if self.slots else None

    @property
    def lists_models(self) -> bool:
        """Whether the servers have OpenAI's routes. That decides what a key may do, so no limit may change it."""
        return self.llm or self.has_openai_api
