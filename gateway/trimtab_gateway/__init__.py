"""The endpoint picker for Envoy, which puts `trimtab.AsyncBalancer` behind one URL.

It runs as a separate process and imports nothing from the controller.

    server      serves all gRPC services on one port
    admission   holds requests while a service is scaled to zero
    shutdown    drains connections on SIGTERM
    envoy/      the services: external processing, endpoint discovery, access log and health
    grpc/       a small gRPC server over HTTP/2
"""
