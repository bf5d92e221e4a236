# SGLang's server for images, videos and meshes. It has SGLang's owner, but is no LLM engine.
apiVersion: trimtab/v1
kind: ServerProfile
name: sglang-diffusion
extends: openai
unlistedRoutes: admin
recognise:
  model: { owner: sglang, has: task_type }
routes:
  - class: cheap
    match: [GET /v1/list_loras]
  - class: command
    fleet: refuse
    match:
      - /v1/(set_lora|(un)?merge_lora_weights)
