"""The examples of docs/queue.md and docs/queue-protocol.md run as they are printed, one after the other."""

import contextlib
import io
import re
import subprocess
from pathlib import Path

import pytest
from support.redis_lab import RedisServer

from trimtab.contract import FORM, Keys, QueueKeys
from trimtab.queue import Window
from trimtab.queue.protocol import script

pytestmark = pytest.mark.integration

ROOT = Path(__file__).resolve().parents[3]
PAGE = "\n".join((ROOT / name).read_text() for name in ("docs/queue.md", "docs/queue-protocol.md"))


def stored(keys):
    """The keys of today's form, and those that all forms share."""
    others = {"prefix", "busy", "waiters", "cancelled"}
    names = [name for name, value in vars(QueueKeys).items() if isinstance(value, property) and name not in others]
    return [getattr(keys, name) for name in names]


def blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE, flags=re.DOTALL | re.MULTILINE)


@pytest.fixture
def own_server(tmp_path):
    with RedisServer(tmp_path / "redis") as server:
        yield server


def test_queue_examples_print_their_documented_output(own_server):
    names = {}
    text = "\n".join(blocks("python")).replace("redis://localhost:6379/0", own_server.url)
    text = text.replace("Redis(decode_responses", f"Redis(port={own_server.port}, decode_responses")
    said = io.StringIO()
    try:
        with contextlib.redirect_stdout(said):
            exec(compile(text, "docs/queue.md", "exec"), names)
    finally:
        names["queue"].close()
        names["redis"].close()
    assert isinstance(names["window"], Window)
    promised = re.findall(r"print\(.*\)  # (.*)$", text, flags=re.MULTILINE)
    assert len(promised) == 7
    assert [line for line in said.getvalue().splitlines() if line in promised] == promised


def test_redis_cli_walkthrough_prints_its_documented_output(own_server):
    (walk,) = blocks("sh")
    prelude = f'set -eu\nredis-cli() {{ command redis-cli -p {own_server.port} "$@"; }}\n'
    run = subprocess.run(["bash", "-c", prelude + walk], cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr
    lines = iter(line.strip('"') for line in run.stdout.splitlines())
    for promised in re.findall(r"^#> (.*)$", walk, flags=re.MULTILINE):
        assert promised in lines, f"{promised!r} is missing, or not in this order:\n{run.stdout}"


def test_queue_internals_page_lists_every_key():
    keys = Keys("namespace/name").queue("NAME")
    table = re.findall(r"^\| `(P:[^`]+)` \| (?:sorted set|set|hash|list|string) \|", PAGE, flags=re.MULTILINE)
    assert {name.replace("P:", f"{keys.prefix}:") for name in table} == set(stored(keys))


def test_the_scripts_use_the_keys_that_the_contract_names():
    keys = Keys("namespace/name").queue("NAME")
    used = set()
    for path in (ROOT / "trimtab" / "lua").glob("*.lua"):
        text = path.read_text()
        assert set(re.findall(r"KEYS\[1\] \.\. ':(\d+):'", text)) <= {str(FORM)}, path.name
        used |= {f"{keys.prefix}:{FORM}:{name}" for name in re.findall(r"own \.\. '(\w+)'", text)}
        used |= {f"{keys.prefix}:{name}" for name in re.findall(r"shared \.\. '(\w+)'", text)}
    assert set(stored(keys)) <= used


@pytest.mark.parametrize("path", sorted((ROOT / "trimtab" / "lua").glob("*.lua")), ids=lambda path: path.stem)
def test_every_script_is_documented(path):
    assert f"`{path.stem}`" in PAGE
    assert script(path.stem).text.startswith(b"--")
