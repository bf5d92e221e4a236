# ComfyUI. Each server numbers its files from 1, and answers 200 for a prompt that it does not know.
apiVersion: trimtab/v1
kind: ServerProfile
name: comfyui
title: ComfyUI
recognise:
  pages: [{ path: /system_stats, matches: '"(comfyui_version|embedded_python|vram_total)"' }]
load: { path: /prompt, unfinished: exec_info.queue_remaining, slots: 1 }
state:
  ids: [prompt_id]
  clientIds: [clientId, client_id]
  files: '\bfilename(?:=|":\s*")([^&"\n]+)'
  filesCollide: true
routes:
  - class: inference
    match: ["POST (/api)?/prompt"]
    issues: [prompt_id]
    startsTask: true
    outcome:
      path: /history/{prompt_id}
      queuePath: /queue
      field: "{prompt_id}.status.status_str"
      succeeded: [success]
      failed: [error]
      error: "{prompt_id}.status.messages.-1.1.exception_message"
  - { class: cheap, match: ["GET (/api)?/(history|jobs)/{prompt_id}"], issuesFiles: true }
  - class: listing
    match:
      - GET (/api)?/(history|jobs|queue)
      - GET (/api)?/internal/**
  - class: command
    match:
      - POST|PUT|PATCH|DELETE (/api)?/(queue|history|interrupt|free|users|settings|userdata|internal)
      - (/api)?(/v2)?/(manager|comfyui_manager|customnode|snapshot) # ComfyUI-Manager, which also takes commands by GET
  - class: cheap
    session: false
    match:
      - GET (/api)?/(system_stats|features|view_metadata/*)
  - class: cheap
    match:
      - POST (/api)?/(upload/(image|mask)|jobs/{prompt_id}/cancel)
      - GET (/api)?/(view|ws|prompt)
      - GET /**
