"""The endpoint picker for Envoy, which puts `trimtab.AsyncBalancer` behind one URL.

It runs as a separate process and imports nothing from the controller.

    server      serves all gRPC services on one port
    shutdown    drains connections on SIGTERM
    request/    parses a request's headers and collects its prompt
    admission/  holds requests while a service is scaled to zero
    scheduling/ filters, scores and picks a server, tracks the outcome, and exports metrics
    envoy/      the services: external processing, endpoint discovery, access log and health
    grpc/       a small gRPC server over HTTP/2
"""
