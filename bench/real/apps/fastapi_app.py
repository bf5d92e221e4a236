"""FastAPI as its users run it: `uvicorn fastapi_app:app`."""

from fastapi import FastAPI
from model import predict
from prometheus_fastapi_instrumentator import Instrumentator

app = FastAPI()
Instrumentator(should_instrument_requests_inprogress=True).instrument(app).expose(app)


@app.get("/health")
def health():
    return "ok"


@app.post("/predict")
def answer(request: dict):
    return {"answer": predict(request["work"])}
