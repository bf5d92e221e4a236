"""LiteLLM's proxy in front of one deployment."""

import json
from functools import partial

from lab.ports import free_port
from lab.recordings.install import install_pinned
from lab.recordings.load import Request, State
from lab.recordings.server import BlindSpot, Endpoints, Reading, Server, Site
from lab.recordings.sleeping_model import Task, standard_loads
from lab.recordings.upstream import start_upstream
from trimtab_common.signals import Signal

_KEY = "sk-litellm-5be1c07a9d3f42e68b10"
_VARIABLES = {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "LITELLM_TELEMETRY": "False", "LITELLM_MASTER_KEY": _KEY}
_PROBE = Request("/health/liveliness")


def _start(site: Site) -> Endpoints:
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    parameters = {"model": "openai/model", "api_base": f"{start_upstream(site).url}/v1", "api_key": "none"}
    config = {
        "model_list": [{"model_name": "model", "litellm_params": parameters, "model_info": {"id": "deployment"}}],
        "litellm_settings": {"callbacks": ["prometheus"], "require_auth_for_metrics_endpoint": False},
        "router_settings": {"num_retries": 0},
    }
    (site.folder / "config.yaml").write_text(json.dumps(config))
    arguments = f"--config=config.yaml --host=127.0.0.1 --port={port}"
    site.run(site.program.with_name("litellm"), *arguments.split(), ready_url=url + _PROBE.path, env=_VARIABLES)
    return Endpoints(url, f"{url}/metrics/")


def _request(task: Task) -> Request:
    body = {"model": "model", "messages": [{"role": "user", "content": "Hello"}], "task": task}
    return Request("/v1/chat/completions", body, {"Authorization": f"Bearer {_KEY}"})


SERVERS = (
    Server(
        name="litellm",
        preset="litellm",
        options="one OpenAI-compatible deployment; num_retries: 0",
        install=partial(
            install_pinned, "litellm", "litellm", ("litellm[proxy]==1.108.22", "prometheus-client==0.27.0")
        ),
        start=_start,
        loads=standard_loads(_request),
        probe=_PROBE,
        key="model_id",
        kept_metrics="litellm_",
        blind_spots=(
            BlindSpot((Signal.IN_FLIGHT,), Reading.LOW, "failed requests are not timed", states=(State.FAILING,)),
        ),
    ),
)
