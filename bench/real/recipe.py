"""Run the command of docs/measure.md with the real `vllm bench serve`, on fewer prompts and servers that sleep."""

from __future__ import annotations

import argparse
import asyncio
import shlex
import tempfile
from pathlib import Path

from bench.real.clients import run_client, run_serve
from bench.real.servers import APPS, ENVIRONMENTS
from bench.real.sleeping import MODEL, sleeping_servers
from bench.real.withheld import write_model
from bench.report import Report

PAGE = Path(__file__).parents[2] / "docs" / "measure.md"
PROMPTS = 20


def run_recipe(folder: Path, urls: list[str]) -> dict:
    """Return the client's result."""
    text = PAGE.read_text().partition("vllm bench serve ")[2].partition("```")[0].replace("\\\n", "")
    text += f" --tokenizer=model --num-prompts={PROMPTS} --save-result --result-filename=result.json"
    text += " --prefix-repetition-num-prefixes=4"
    with run_serve(folder, urls) as gateway:
        values = {"URL": gateway.url, "MODEL": MODEL, "SEED": "1"}
        flags = [values.get(word, word) for word in shlex.split(text)]
        return run_client(
            [ENVIRONMENTS / "vllm/bin/python", APPS / "vllm_bench_serve.py", *flags], folder, "result.json"
        )


async def measure(folder: Path) -> dict:
    """Run the recipe in a thread, while the event loop runs the servers."""
    async with sleeping_servers(2) as servers:
        return await asyncio.to_thread(run_recipe, folder, [server.url for server in servers])


def main(argv: list[str]) -> int:
    argparse.ArgumentParser("python -m bench recipe", description=__doc__).parse_args(argv)
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as name:
        write_model(Path(name))
        result = asyncio.run(measure(Path(name)))
    report = Report("the manual's recipe")
    report.check("completed requests", result["completed"], str(PROMPTS), result["completed"] == PROMPTS)
    report.check("goodput", result["request_goodput"], "reported", result["request_goodput"] is not None)
    return report.finish()
