"""The example with a real model, and the commands of docs/tutorial.md as `make example` runs them."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.pages import shown

ROOT = Path(__file__).parents[3]
EXAMPLE = ROOT / "examples" / "embeddings"


def run(*command, **environ):
    done = subprocess.run(
        command, cwd=ROOT, env={**os.environ, **environ}, capture_output=True, text=True, timeout=900, check=False
    )
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-2000:]
    return done.stdout


@pytest.fixture(scope="module")
def python():
    """The interpreter of the example's own environment."""
    run("make", f"PYTHON={sys.executable}", f"{EXAMPLE.relative_to(ROOT)}/.venv/.ready")
    return EXAMPLE / ".venv" / "bin" / "python"


def test_model_reproduces_its_documented_similarities(python):
    """Against what the model's own page gives for these sentences."""
    code = (
        "from minilm import embed; a = embed('That is a happy person');"
        "print(*(round(float(a @ embed(text)), 2) for text in ('That is a very happy person', 'Today is a sunny day')))"
    )
    assert run(python, "-c", code, PYTHONPATH=str(EXAMPLE)).split() == ["0.94", "0.26"]


@pytest.mark.realtime
@pytest.mark.usefixtures("python")
def test_the_tutorial_balances_queues_and_scales_the_model():
    output = run(sys.executable, EXAMPLE / "run.py", PYTHONPATH=str(ROOT))

    typed = re.findall(r"^\$ (.*)", output, re.MULTILINE)
    assert typed == shown("docs/tutorial.md")[1:]
    printed = re.sub(r"^\$ .*", "", output, flags=re.MULTILINE)
    answers = {server: int(count) for count, server in re.findall(r"(\d+) x-trimtab-server: (\S+)", printed)}
    assert len(answers) == 2
    assert sum(answers.values()) == 300
    weights = dict(re.findall(r"^http://(\S+)\n([\d.]+)$", printed, re.MULTILINE))
    assert weights.keys() == answers.keys()
    assert sum(map(float, weights.values())) == pytest.approx(1)
    assert re.search(r"^\[-?0\.\d+,", printed, re.MULTILINE), "the job's result is an embedding"
    assert " 2000 202\n" in printed
    # The reason depends on whether a request's duration has been measured when the backlog is first seen.
    assert re.search(r"^minReplicas 2 -> 3 \(.*\d (needed|open requests need|requests wait)", printed, re.MULTILINE)
    assert 'trimtab_hpa_replicas{of="min",policy="example/embeddings"} 3.0' in printed
    summary = printed.partition("What the controller did:")[2]
    assert summary.count("weight of") == 3
    assert re.search(r"the queue's limit: .*2 -> 3", summary)
    assert "minimum replicas: 2 -> 3 -> 2" in summary
