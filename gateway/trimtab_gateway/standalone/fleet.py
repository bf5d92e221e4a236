"""What the flags and the policies of `trimtab serve` say about all its services. This module is pure."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from trimtab_gateway.pool.settings import ServiceSettings
from trimtab_gateway.request.service_names import service_name_of
from trimtab_gateway.standalone.names import Entry


class ServerKind(Enum):
    """What a service's servers have turned out to be. On Kubernetes, a policy's preset says so."""

    PLAIN = auto()
    OPENAI_COMPATIBLE = auto()
    """It lists its models, but is no recognised LLM engine."""
    LLM_ENGINE = auto()
    UNBATCHED_ENGINE = auto()
    """An LLM engine that does not batch embeddings across requests, such as Ollama."""


type SettingsByKind = Mapping[ServerKind, ServiceSettings]


@dataclass(frozen=True, slots=True)
class Fleet:
    """The listed servers, and the settings of their services.

    Attributes:
        common: the settings of a service without a policy of its own.
        namespace: the first part of each service's name.
        entries: the servers that the command line and the policies list, with the names of their services.
        by_service: the settings of the services that have a policy of their own.
    """

    common: SettingsByKind
    namespace: str = "serve"
    entries: tuple[Entry, ...] = ()
    by_service: Mapping[str, SettingsByKind] = field(default_factory=dict)

    def settings_of(self, given_names: Sequence[str]) -> SettingsByKind:
        """Return a service's settings. The `routing.models` of a common policy are those of the unnamed servers."""
        if not given_names:
            return self.common
        for name in map(service_name_of, given_names):
            if name in self.by_service:
                return self.by_service[name]
        return {kind: replace(settings, models=None) for kind, settings in self.common.items()}
