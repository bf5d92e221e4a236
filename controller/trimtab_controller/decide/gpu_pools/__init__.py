"""Divide each GPU pool among its members, after each has decided alone. Start with `controller.py`."""
