"""A FastAPI app, with a factory for each library that instruments it."""

from fastapi import FastAPI, Response
from fastapi.responses import StreamingResponse
from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.instrumentation.fastapi import FastAPIInstrumentor
from opentelemetry.sdk.metrics import MeterProvider
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from prometheus_fastapi_instrumentator import Instrumentator
from pydantic import BaseModel
from sleeper import infer, infer_blocking, infer_from_thread
from starlette_exporter import PrometheusMiddleware, handle_metrics

app = FastAPI()


class Task(BaseModel):
    seconds: float
    fail: bool


@app.get("/health")
async def health():
    return "ok"


@app.post("/predict")
async def predict(task: Task):
    return await infer(task.seconds, task.fail)


@app.post("/blocking")
async def blocking(task: Task):
    return infer_blocking(task.seconds, task.fail)


@app.post("/threaded")
def threaded(task: Task):
    return infer_from_thread(task.seconds, task.fail)


@app.post("/stream")
async def stream(task: Task):
    async def chunks():
        yield "started"
        yield await infer(task.seconds, task.fail)

    return StreamingResponse(chunks())


def with_instrumentator():
    Instrumentator().instrument(app).expose(app)
    return app


def with_starlette_exporter():
    app.add_middleware(PrometheusMiddleware)
    app.add_route("/metrics", handle_metrics)
    return app


def with_opentelemetry():
    app.get("/metrics")(lambda: Response(generate_latest(), media_type=CONTENT_TYPE_LATEST))
    FastAPIInstrumentor.instrument_app(app, meter_provider=MeterProvider(metric_readers=[PrometheusMetricReader()]))
    return app
