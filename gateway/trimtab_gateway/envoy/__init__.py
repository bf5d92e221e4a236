"""The gRPC services that Envoy calls: external processing, endpoint discovery, access log and health."""
