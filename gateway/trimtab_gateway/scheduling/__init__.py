"""The last stage of a request: filter, score and pick a server, then track the outcome."""
