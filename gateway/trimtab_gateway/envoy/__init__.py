"""Envoy's protocols: the messages of external processing, endpoint discovery, the access log and health."""
