"""The endpoint picker for Envoy, which puts the servers of one or more policies behind one URL.

It runs as a separate process and imports nothing from the controller.

    commands/     `trimtab gateway` and `trimtab serve`: from flags and policy files to a running gateway
    server        serves all gRPC services on one port
    shutdown      drains connections on SIGTERM
    standalone/   `trimtab serve`: listed servers in place of policies, and an Envoy of its own
    child_process starts and restarts the processes that end with the picker
    promise       a result for which a request's handler waits
    lag           how far the picker is behind
    request/      parses a request's headers and body, and makes the gateway's own answers
    services/     starts a service for each policy, and finds the one for a request
    pool/         the servers of a service: membership, the ranking's advice, health and models
    profiles/     what differs between the kinds of server, as data
    engines/      the state of each engine
    capacity/     the slots of each engine, and the claims on them
    state/        sends a follow-up to the server that has its session, task or file
    admission/    holds requests during a cold start and while the servers are full
    scheduling/   filters and scores the servers, picks one, and tracks the outcome
    prefill/      splits requests between prefill and decode servers
    jobs/         jobs over HTTP and batches, in a process of their own
    envoy/        the gRPC services: external processing, endpoint discovery, access log and health
    envoy_config/ optional features, each of which edits Envoy's configuration
    dashboard/    the live page, and its figures
    metrics       the Prometheus metrics
    grpc/         a small gRPC server over HTTP/2
"""
