"""Reading of current samples from Prometheus: the client, queries, and matching of series to policies."""
