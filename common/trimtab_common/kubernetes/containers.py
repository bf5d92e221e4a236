"""What a pod's spec says about its containers: which one serves requests, and how long it runs on once deleted."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from trimtab_common.kubernetes.extended_resources import requests_gpu

DEFAULT_GRACE_SECONDS = 30
"""Kubernetes' default for terminationGracePeriodSeconds."""
_SLEEP = re.compile(r"(?:\S*sh -c )?(?:\S*/)?sleep (\d{1,9})s?")

type Raw = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Container:
    """One container of a pod.

    Args:
        command_line: its command, its arguments, and the variables from which a script may take more of them. These
            may hold secrets.
        pre_stop_seconds: how long its preStop hook sleeps; 0 without a hook, and None if the hook does something
            else, such as draining the server.
    """

    name: str = ""
    image: str = ""
    command_line: str = field(default="", repr=False)
    ports: tuple[int, ...] = ()
    requests_gpu: bool = False
    pre_stop_seconds: int | None = 0

    def match(self, server: str | None, endpoint: str) -> tuple[bool, bool]:
        """Return whether it mentions a server's name, such as `vllm`, and whether it has an endpoint's port."""
        is_named = bool(server and server in f"{self.name} {self.image} {self.command_line}")
        return is_named, any(re.search(rf":{port}\b", endpoint) for port in self.ports)


def parse_containers(pod_spec: Raw) -> tuple[Container, ...]:
    """Return a pod's containers, without its init containers."""
    return tuple(map(_parse_container, pod_spec.get("containers") or ()))


def parse_grace_seconds(pod_spec: Raw) -> int:
    """Return the time from a pod's deletion until it is killed, which may be 0."""
    seconds: int | None = pod_spec.get("terminationGracePeriodSeconds")
    return DEFAULT_GRACE_SECONDS if seconds is None else seconds


def has_pre_stop_sleep(pod_spec: Raw) -> bool:
    """Return whether any container of a pod sleeps before it gets SIGTERM."""
    return any(map(_pre_stop_seconds, pod_spec.get("containers") or ()))


def serving_container(containers: Sequence[Container], server: str | None, endpoint: str) -> Container:
    """Return the container that mentions the server's name, else the one with the endpoint's port, else the first."""
    return max(containers, key=lambda container: container.match(server, endpoint), default=Container())


def certain_sleep_seconds(containers: Sequence[Container], server: str | None, endpoint: str) -> int:
    """Return the shortest preStop sleep of the containers that a request may need. An unreadable hook counts as 0.

    A proxy may have the port or mention the server, so the likeliest container alone proves nothing.
    """
    candidates = [each for each in containers if each.requests_gpu or any(each.match(server, endpoint))]
    return min((each.pre_stop_seconds or 0 for each in candidates or containers), default=0)


def _parse_container(raw: Raw) -> Container:
    values = (str(variable.get("value", "")) for variable in raw.get("env") or ())
    return Container(
        name=raw.get("name") or "",
        image=raw.get("image") or "",
        command_line=" ".join([*(raw.get("command") or ()), *(raw.get("args") or ()), *values]),
        ports=tuple(port["containerPort"] for port in raw.get("ports") or () if "containerPort" in port),
        requests_gpu=requests_gpu({"containers": [raw]}),
        pre_stop_seconds=_pre_stop_seconds(raw),
    )


def _pre_stop_seconds(container: Raw) -> int | None:
    hook = (container.get("lifecycle") or {}).get("preStop")
    if not hook:
        return 0
    if hook.get("sleep") is not None:
        return int(hook["sleep"].get("seconds", 0))
    sleep = _SLEEP.fullmatch(" ".join((hook.get("exec") or {}).get("command") or ()).strip())
    return int(sleep[1]) if sleep else None
