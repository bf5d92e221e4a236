"""Tells the controller what each service's requests are doing."""
