"""Read a backlog from Redis. Start reading at `observation.py`."""
