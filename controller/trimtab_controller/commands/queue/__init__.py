"""`trimtab queue`: the state of the request queues, and their dead letters."""
