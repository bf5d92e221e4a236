"""A model behind FastAPI. Trimtab needs nothing in it but the metrics of prometheus-fastapi-instrumentator."""

import os

from fastapi import FastAPI
from fastapi.responses import Response
from minilm import embed
from prometheus_client import CONTENT_TYPE_LATEST, REGISTRY, generate_latest, multiprocess
from prometheus_fastapi_instrumentator import Instrumentator
from pydantic import BaseModel

app = FastAPI()
Instrumentator().instrument(app)


# The instrumentator's own endpoint would wait for a thread, behind the requests.
@app.get("/metrics", include_in_schema=False)
async def metrics() -> Response:
    has_workers = "PROMETHEUS_MULTIPROC_DIR" in os.environ
    source = multiprocess.MultiProcessCollector(None) if has_workers else REGISTRY
    return Response(generate_latest(source), media_type=CONTENT_TYPE_LATEST)


class Text(BaseModel):
    text: str


@app.post("/embed")
def embed_text(body: Text) -> list[float]:
    return embed(body.text).tolist()
