"""Size a fleet by the capacity that its servers' metrics show. Start reading at `method.py`."""
