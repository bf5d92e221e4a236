"""Which waiting requests go to a server in one combined call, and how its response is divided. This package is pure."""
