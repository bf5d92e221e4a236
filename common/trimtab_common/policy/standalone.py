"""The schema of a policy for `trimtab serve`, which may list its servers, and needs no Prometheus."""

from typing import Annotated

from pydantic import BeforeValidator, Field, PrivateAttr

from trimtab_common.policy.base import Instances, WithDefaults
from trimtab_common.policy.cross_validation import PolicySource
from trimtab_common.policy.schema import LoadPolicy, Routing, Spec
from trimtab_common.signals import Signal


def _as_texts(value: object) -> list[object]:
    """Accept one URL in place of a list, and a port in place of a URL."""
    items = value if isinstance(value, list) else [value]
    return [str(item) if type(item) is int else item for item in items]


class StandaloneSpec(Spec):
    """A service's servers and settings."""

    urls: Annotated[list[str], BeforeValidator(_as_texts)] = Field(default_factory=list)
    instances: Instances = Field(default_factory=lambda: Instances.model_construct(selector={}))
    routing: Annotated[Routing | None, WithDefaults] = Field(default_factory=Routing.model_construct)
    _are_llms: bool | None = PrivateAttr(None)

    def for_servers(self, *, are_llms: bool) -> StandaloneSpec:
        """Return the spec once it is known whether the servers are LLMs, which takes the place of a preset."""
        spec = self.model_copy()
        spec._are_llms = are_llms  # noqa: SLF001 - its own copy
        return spec

    @property
    def _has_llm_preset(self) -> bool:
        """Whether the servers or the preset are those of an LLM."""
        return self._are_llms or super()._has_llm_preset

    @property
    def is_llm(self) -> bool:
        """Whether all servers count as LLMs. As with `--slo`, a token target alone does not make them so."""
        if self._are_llms is not None:
            return self._are_llms
        return super().is_llm if self.has_signals else self.is_prefix_aware

    @property
    def measured_signals(self) -> frozenset[Signal]:
        """The signals that have a query, and those that the gateway measures by itself."""
        return super().measured_signals | {Signal.TTFT, Signal.ITL}


class StandalonePolicy(LoadPolicy):
    """One service's policy, as `trimtab serve` reads it."""

    spec: StandaloneSpec


def is_only_for_serve(source: PolicySource) -> bool:
    """Return whether a policy is meant for `trimtab serve`, as opposed to an incomplete one for the controller."""
    spec = source.get("spec")
    if not (spec and isinstance(spec, dict)):
        return False
    return "urls" in spec or spec.keys().isdisjoint({"instances", "signals", "scaling", "backlog"})
