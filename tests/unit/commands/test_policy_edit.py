"""`replay --suggest --write` changes only one number in the user's file, and `--html` writes one page."""

import re

import pytest

from trimtab_controller.commands.replay.policy_edit import apply_suggestion
from trimtab_controller.commands.replay.report_html import render_page, render_service
from trimtab_controller.errors import ConfigError
from trimtab_controller.policy.store import PolicyStore
from trimtab_controller.replay.backtest import BacktestResult
from trimtab_controller.replay.capacity_fit import Capacity
from trimtab_controller.replay.simulator import Run
from trimtab_controller.replay.suggest import SuggestedChange
from trimtab_controller.replay.timeline import Timeline

HEAD = """\
# mine
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {name: llm, namespace: models}
spec:
  instances: {selector: {namespace: models, service: llm}}
  signals: {preset: vllm}
"""


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param(
            "  scaling:\n    scaleTargetRef: {name: llm}\n    minReplicas: 6  # as it is\n    maxReplicas: 8\n",
            "  scaling:\n    scaleTargetRef: {name: llm}\n    minReplicas: 2  # as it is\n    maxReplicas: 8\n",
            id="a line of its own",
        ),
        pytest.param(
            "  scaling: {scaleTargetRef: {name: llm}, minReplicas: {from: 6, to: 8}, maxReplicas: 8}\n",
            "  scaling: {scaleTargetRef: {name: llm}, minReplicas: 2, maxReplicas: 8}\n",
            id="on one line, as a range",
        ),
        pytest.param(
            "  scaling:\n    scaleTargetRef: {name: llm}  # a Deployment\n    maxReplicas: 8\n",
            "  scaling:\n    scaleTargetRef: {name: llm}  # a Deployment\n    minReplicas: 2\n    maxReplicas: 8\n",
            id="not there yet",
        ),
    ],
)
def test_write_changes_only_the_suggested_value(tmp_path, before, after):
    path = tmp_path / "llm.yaml"
    path.write_text(HEAD + before)
    item = PolicyStore(tmp_path).load().loaded[0]
    assert str(path) in apply_suggestion(item.source, SuggestedChange("minReplicas", 6, 2, Run((), ())))
    assert path.read_text() == HEAD + after
    assert PolicyStore(tmp_path).load().policies[0].spec.scaling.min.floor == 2


def test_a_policy_without_a_file_is_not_written(tmp_path):
    (tmp_path / "llm.yaml").write_text(HEAD + "  scaling: {scaleTargetRef: {name: llm}}\n")
    item = PolicyStore(tmp_path).load().loaded[0]
    (tmp_path / "llm.yaml").unlink()
    with pytest.raises(ConfigError, match="write minReplicas: 2 into"):
        apply_suggestion(item.source, SuggestedChange("minReplicas", 6, 2, Run((), ())))


def test_html_report_is_self_contained_and_escapes_text():
    history = Timeline(
        60, (2.0,) * 300, (2.0,) * 300, (5.0,) * 300, (0.5,) * 300, (), (), (), (), (), (), (True,) * 300
    )
    runs = {"ran": Run(history.actual_replicas, (0.0,) * 300), "policy": Run((1.0,) * 300, (0.0,) * 299 + (None,))}
    moves = ((60.0, "minReplicas 2 -> 1: <script>calm</script>"),)
    verdict = BacktestResult(
        "models/llm", history, 1.0, Capacity(6.0, True), 60.0, None, runs, notes=("<b>",), moves=moves
    )
    text = render_page([render_service(verdict, 2.5)])
    assert "It would have saved 50% of the replica-hours, about 12 dollars" in text
    assert "&lt;script&gt;calm" in text
    assert not re.findall(r"<script|<b>|src=|href=|url\(|@import", text)
    assert text.count("<svg") == 2, "load and replicas: no minute was over the SLO"
