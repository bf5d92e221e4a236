"""An app that no profile describes, with a synchronous route and tasks that it keeps in memory."""

from uuid import uuid4

from fastapi import BackgroundTasks, FastAPI, HTTPException
from model import infer
from pydantic import BaseModel

app = FastAPI()
outputs = {}


class Input(BaseModel):
    text: str


@app.post("/predict")
def predict(body: Input):
    return {"output": infer(body.text)}


@app.post("/tasks", status_code=202)
def submit(body: Input, background: BackgroundTasks):
    task_id = str(uuid4())
    outputs[task_id] = None
    background.add_task(lambda: outputs.update({task_id: infer(body.text)}))
    return {"task_id": task_id}


@app.get("/tasks/{task_id}")
def poll(task_id: str):
    if task_id not in outputs:
        raise HTTPException(404, "unknown task")
    return {"output": outputs[task_id]}
