"""Limits another gateway's requests to the pods of the InferencePool that uses this picker. This module does no I/O."""

import logging
from collections.abc import Container, Iterable

from trimtab_gateway.pool.address import host_and_port
from trimtab_gateway.pool.cluster import Namespace

BUNDLED_AUTHORITY = b"picker"
"""The bundled Envoy, which serves all policies, calls the picker by the name of its cluster in `envoy.yaml`."""

log = logging.getLogger("gateway")


class InferencePools:
    """The pods of all such pools together, because a call does not say which pool it is for."""

    def __init__(self) -> None:
        self._namespaces: list[Namespace] = []
        self._names: list[str] = []
        self._ips: set[str] = set()

    def follow(self, namespace: Namespace) -> None:
        """Keep up with a namespace's pools and pods."""
        self._namespaces.append(namespace)
        namespace.listeners["InferencePools"] = self._update

    def ips_for(self, authority: bytes) -> Container[str] | None:
        """Return the pods that a caller may use, or None for any. The result stays current while a request waits."""
        return self._ips if self._names and authority != BUNDLED_AUTHORITY else None

    def identifies(self, endpoints: Iterable[str]) -> bool:
        """Return whether there is exactly one pool, and it has one of these servers."""
        addresses = filter(None, map(host_and_port, endpoints))
        return len(self._names) == 1 and any(host in self._ips for host, _ in addresses)

    def _update(self, _: object) -> None:
        """Select the pods again."""
        names = []
        self._ips.clear()
        for namespace in self._namespaces:
            if (pods := namespace.pods.items) is None:
                continue
            for name, selector in (namespace.inference_pools.items or {}).items():
                names.append(name)
                self._ips.update(pod.ip for pod in pods.values() if selector.items() <= pod.labels.items())
        if len(names) > 1 and names != self._names:
            log.warning(
                "the InferencePools %s share this picker, which can tell them apart only by a request's model or "
                "x-trimtab-service; if that is not enough, run a picker for each pool's policy",
                ", ".join(names),
            )
        self._names = names
