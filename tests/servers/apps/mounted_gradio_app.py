"""The Gradio app below `/ui` of a FastAPI app, where no profile recognises it."""

import gradio as gr
import gradio_app
from fastapi import FastAPI

app = gr.mount_gradio_app(FastAPI(), gradio_app.app, path="/ui")
