"""The tiny language model that vLLM, SGLang and Dynamo serve, and the requests for it."""

import subprocess

from lab.process import LabError
from lab.real_servers.install import MODELS, TIMEOUT_SECONDS
from lab.real_servers.locations import APPS
from lab.real_servers.vllm import PYTHON, install_vllm
from lab.recordings.load import Load, Request, State

FOLDER = MODELS / "random-llama"
NAME = "model"


def install_random_model() -> None:
    """Install vLLM's environment, and write the model with it."""
    install_vllm()
    if not (FOLDER / "model.safetensors").exists():
        command = [PYTHON, APPS / "random_model.py", FOLDER]
        env = {"HF_HUB_OFFLINE": "1"}
        try:
            subprocess.run(command, env=env, check=True, timeout=TIMEOUT_SECONDS)  # noqa: S603 - the lab's own script
        except subprocess.SubprocessError as error:
            raise LabError(f"cannot write the model: {error}") from error


def completion(tokens: int, *, stream: bool = False) -> Request:
    """Return a request for this many output tokens."""
    body = {"model": NAME, "prompt": "word001 word002", "max_tokens": tokens, "temperature": 0, "stream": stream}
    return Request("/v1/completions", body)


def engine_loads(*, stream: bool) -> dict[State, Load]:
    """Return the loads for an engine that runs two requests at a time, at 0.1 s a token.

    The failing load overflows a bounded queue. `stream` applies to it and the probed load; the others mix both kinds.
    """
    mixed = (completion(4), completion(4, stream=True))
    return {
        State.CALM: Load(mixed, period_seconds=0.7),
        State.FULL: Load(mixed, clients=8),
        State.FAILING: Load((completion(8, stream=stream),), clients=6, period_seconds=1.2),
        State.PROBED: Load((completion(16, stream=stream),), period_seconds=2.5),
    }
