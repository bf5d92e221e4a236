"""The example with a real model, as `make example` runs it, but shorter."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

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


@pytest.mark.usefixtures("python")
def test_both_balancing_methods_serve_all_requests():
    told = run(sys.executable, EXAMPLE / "run.py", "2", PYTHONPATH=str(ROOT))
    assert re.findall(r"^(\w[\w ]+): +p95 +\d+ ms of \d+ requests$", told, re.MULTILINE) == ["round robin", "Trimtab"]
