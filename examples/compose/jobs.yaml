# Adds jobs and batches (docs/jobs.md). Run `docker compose -f compose.yaml -f jobs.yaml up --build` in this folder.
services:
  gateway:
    command: [serve, "--listen=0.0.0.0:10000", --jobs, "--redis-url=redis://redis:6379", "http://vllm-0:8000", "http://vllm-1:8000"]
    networks: [default, storage]
    depends_on: [vllm-0, vllm-1, redis] # so that running jobs are stored before Redis stops

  redis: # the gateway's image has none
    image: redis:7.2-alpine
    command: [redis-server, --appendonly, "yes", --appendfsync, always, --maxmemory, 2gb, --maxmemory-policy, noeviction, --lazyfree-lazy-expire, "yes"]
    volumes: ["jobs:/data"]
    networks: [storage] # it has no password, so no other container may reach it
    restart: unless-stopped

networks:
  storage: { internal: true }

volumes:
  jobs:
