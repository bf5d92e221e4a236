"""Find the policies that a failure concerns, such as those on one shard of Redis or in one forbidden namespace."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import fields

from trimtab_controller.model.problem import Problem
from trimtab_controller.model.snapshot import Unknown
from trimtab_controller.observe.kubernetes.view import KubeView
from trimtab_controller.observe.redis import RedisView


def attribute_problems(problems: Sequence[Problem], views: Mapping[str, KubeView | RedisView]) -> list[Problem]:
    """Limit each problem to the policies that it has cost a reading, unless the system has failed all of them."""
    if not problems:
        return []
    by_reason = defaultdict[str, set[str]](set)
    for policy, view in views.items():
        for field in fields(view):
            if isinstance(reading := getattr(view, field.name), Unknown):
                by_reason[reading.reason].add(policy)
    outages = (problem for problem in problems if not problem.partial and not problem.policy)
    is_down = views.keys() <= set[str]().union(*(by_reason[problem] for problem in outages))
    return [problem if is_down else problem.limited_to(by_reason[problem]) for problem in problems]
