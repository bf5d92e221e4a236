"""The demo: Trimtab beside Envoy's least-request, on simulated LLM servers."""
