"""The endpoint picker for Envoy, which puts the servers of one or more policies behind one URL.

It runs as a separate process and imports nothing from the controller. gateway/README.md has a map of its folders.
"""
