"""Routers in front of real servers with pretrained models."""
