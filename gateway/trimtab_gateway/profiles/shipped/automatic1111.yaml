# AUTOMATIC1111's web UI with --api, and its forks. The page itself is a Gradio app.
apiVersion: trimtab/v1
kind: ServerProfile
name: automatic1111
title: AUTOMATIC1111
extends: gradio
recognise:
  pages: [{ path: "/sdapi/v1/progress?skip_current_image=true", matches: '"eta_relative"' }]
load: { path: /internal/pending-tasks, waiting: size }
state: { clientIds: [force_task_id, id_task] }
routes:
  - class: inference
    session: false
    modelField: override_settings.sd_model_checkpoint
    match:
      - POST /sdapi/v1/(txt2img|img2img|extra-single-image|extra-batch-images|interrogate)
  - class: command
    fleet: refuse
    match:
      - POST /sdapi/v1/(options|refresh-*|(un|re)load-checkpoint|server-*)
  - class: command
    match:
      - POST /sdapi/v1/(interrupt|skip|create|train)
      - GET /(sdapi/v1/cmd-flags|internal/sysinfo*)
  - class: listing
    match: [GET /internal/pending-tasks]
  - class: cheap
    session: false
    match: [GET /sdapi/**, POST /sdapi/v1/png-info, POST /internal/progress]
