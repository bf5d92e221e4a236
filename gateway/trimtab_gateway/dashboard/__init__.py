"""The gateway's live dashboard, and the HTTP server that it shares with the metrics."""
