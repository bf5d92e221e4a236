"""Read a backlog in RabbitMQ through its management API. Start reading at `follower.py`."""
