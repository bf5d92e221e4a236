"""Which waiting requests go to a server as one batch, and how its response is divided. This package is pure."""
