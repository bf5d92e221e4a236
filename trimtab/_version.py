"""The version, alone in its file so that reading it imports nothing."""

__version__ = "0.14.0"
