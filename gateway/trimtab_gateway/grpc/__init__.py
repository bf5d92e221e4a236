"""A small gRPC server over HTTP/2. It knows nothing of Envoy or load balancing."""
