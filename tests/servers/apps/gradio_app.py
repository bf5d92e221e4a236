"""A Gradio app with a text function, and one that joins all the files that a session has uploaded."""

import tempfile
from pathlib import Path

import gradio as gr
from model import infer


def append(upload, earlier):
    text = earlier + Path(upload).read_text()
    download = Path(tempfile.mkdtemp(), "output.txt")
    download.write_text(infer(text))
    return str(download), text


with gr.Blocks() as app:
    gr.Button("Predict").click(infer, gr.Textbox(), gr.Textbox(), api_name="predict")
    state = gr.State("")
    inputs = [gr.File(elem_id="upload"), state]
    outputs = [gr.File(elem_id="download"), state]
    gr.Button("Append", elem_id="append").click(append, inputs, outputs, api_name="append")

if __name__ == "__main__":
    app.launch()
