"""Size servers with slots from the gateways' counts. Start reading at `method.py`."""
