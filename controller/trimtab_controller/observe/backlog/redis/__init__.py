"""Read a backlog from Redis. Start reading at `follower.py`."""
