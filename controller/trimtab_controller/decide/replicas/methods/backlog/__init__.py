"""Size the workers of a queue from what its broker shows. Start reading at `method.py`."""
