"""The services behind the gateway: which exist, which models they have, and which one a request is for."""
