"""A failure belongs to the policies that it has cost a reading."""

import pytest

from trimtab_controller.model.problem import Problem
from trimtab_controller.model.snapshot import Known, Unknown
from trimtab_controller.observe.attribution import attribute_problems
from trimtab_controller.observe.kubernetes.view import KubeView


@pytest.mark.parametrize(
    ("failing", "partial", "affected"),
    [
        pytest.param("a", False, {"a"}, id="one part is down"),
        pytest.param("ab", False, set(), id="everything is down"),
        pytest.param("a", True, {"a"}, id="one namespace is forbidden"),
        pytest.param("", True, set(), id="no reading is lost"),
    ],
)
def test_a_problem_is_limited_to_the_policies_that_meet_it(failing, partial, affected):
    problem = Problem("Kubernetes", "no answer", partial=partial)
    views = {key: KubeView(Unknown(str(problem)) if key in failing else Known(None), Known(None)) for key in "ab"}
    (limited,) = attribute_problems([problem], views)
    assert (limited, limited.partial, limited.affected) == (problem, partial, affected)
