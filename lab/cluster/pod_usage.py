"""Pod resource usage set by tests, and read by the metrics server and the emulator's HPA."""

import fnmatch
import threading
from collections.abc import Callable
from dataclasses import dataclass

type Amount = float | Callable[[str], float | None]


@dataclass(frozen=True, slots=True)
class Usage:
    """One pod's CPU and memory usage."""

    cpu_cores: float
    memory_bytes: float


class PodUsageTable:
    """Thread-safe rules that assign resource usage to pods. The most recent matching rule wins.

    A pod that matches no rule has missing metrics, not zero usage.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._rules: list[tuple[str, str, Amount, Amount]] = []

    def set(self, namespace: str, pods: str, cpu_cores: Amount, memory_bytes: Amount = 0.0) -> None:
        """Set the usage of the pods that match `pods`, a name or a glob such as `web-*`.

        An amount may be a function of the pod's name, called on each read. If it returns None, the metrics are missing.
        """
        with self._lock:
            self._rules = [rule for rule in self._rules if rule[:2] != (namespace, pods)]
            self._rules.insert(0, (namespace, pods, cpu_cores, memory_bytes))

    def clear(self, namespace: str) -> None:
        """Remove all rules for a namespace."""
        with self._lock:
            self._rules = [rule for rule in self._rules if rule[0] != namespace]

    def usage(self, namespace: str, pod: str) -> Usage | None:
        """Return a pod's current usage, or None if it has no metrics."""
        with self._lock:
            rules = list(self._rules)
        for where, pattern, cpu, memory in rules:
            if where == namespace and fnmatch.fnmatchcase(pod, pattern):
                cores = cpu(pod) if callable(cpu) else cpu
                size = memory(pod) if callable(memory) else memory
                return None if cores is None or size is None else Usage(cores, size)
        return None
