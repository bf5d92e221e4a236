"""The second stage of a request: decide whether it goes on now, waits, or is refused."""
