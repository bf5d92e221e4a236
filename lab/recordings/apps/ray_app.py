"""Ray Serve with one replica behind a FastAPI ingress. Its arguments are the ports for requests and metrics."""

import signal
import sys
from typing import Annotated

import ray
import sleeper
from fastapi import Body, FastAPI, HTTPException
from ray import serve

app = FastAPI()


@serve.deployment(ray_actor_options={"num_cpus": 0})
@serve.ingress(app)
class Model:
    @app.post("/predict")
    async def predict(self, seconds: Annotated[float, Body()], fail: Annotated[bool, Body()]):
        output = await sleeper.infer(seconds, fail=False)
        if fail:
            raise HTTPException(500)
        return output


if __name__ == "__main__":
    port, metrics_port = map(int, sys.argv[1:])
    ray.init(
        address="local",
        num_cpus=1,
        include_dashboard=False,
        object_store_memory=100_000_000,
        _node_ip_address="127.0.0.1",
        _metrics_export_port=metrics_port,
        _system_config={"metrics_report_interval_ms": 1000},
    )
    serve.start(http_options={"host": "127.0.0.1", "port": port})
    serve.run(Model.bind())
    signal.pause()
