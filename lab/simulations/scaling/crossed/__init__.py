"""Scenes that cross the server, the place of the wait, the metrics store, a trouble and the load."""
