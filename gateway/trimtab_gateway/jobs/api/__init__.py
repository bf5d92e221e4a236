"""The HTTP interface of jobs."""
