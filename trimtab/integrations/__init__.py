"""Load-balancing adapters for httpx, httpx2 and requests (each an optional extra), and a callback for LiteLLM."""
