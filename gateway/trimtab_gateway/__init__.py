"""The endpoint picker for Envoy: `trimtab.AsyncBalancer` behind one URL. A process of its own; it imports nothing of the daemon.

picker      chooses a server for each request, over Envoy's external processing (the Endpoint Picker Protocol)
waiting     keeps the requests for a service that sleeps
endpoints   tells Envoy which servers there are (its endpoint discovery)
health      tells probes and gateways whether it can
server      all three on one port, until it is told to stop
door        the port, with TLS (tls) and without
calls       what a service is to a peer; `messages` are Envoy's
http2       gRPC calls over HTTP/2: what a peer sends (`frames`), and what it gets (`answers`)
"""
