# Two vLLM servers, with one NVIDIA GPU each, behind http://localhost:10000/v1. Run `docker compose up --build` in this folder.
services:
  gateway:
    build: ../..
    command: [serve, "--listen=0.0.0.0:10000", "http://vllm-0:8000", "http://vllm-1:8000"]
    ports: ["127.0.0.1:10000:10000"] # add API keys before you publish it to other machines: docs/security.md
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    restart: unless-stopped
    stop_grace_period: 5m # lets responses finish
    depends_on: [vllm-0, vllm-1] # so that it drains before they stop

  vllm-0: &vllm
    image: vllm/vllm-openai
    command: ["${MODEL:-Qwen/Qwen3-0.6B}"]
    shm_size: 4gb
    volumes: ["models:/root/.cache/huggingface"] # where the vLLM image keeps its downloads
    restart: unless-stopped
    deploy: { resources: { reservations: { devices: [{ driver: nvidia, device_ids: ["0"], capabilities: [gpu] }] } } }

  vllm-1:
    <<: *vllm
    deploy: { resources: { reservations: { devices: [{ driver: nvidia, device_ids: ["1"], capabilities: [gpu] }] } } }

volumes:
  models:
