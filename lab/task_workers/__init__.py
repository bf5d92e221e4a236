"""Real Celery, RQ and Dramatiq workers with one kind of task, and a producer that knows what became of each."""
