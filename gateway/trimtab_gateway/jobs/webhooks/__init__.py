"""Reports the end of a job or batch to a URL."""
