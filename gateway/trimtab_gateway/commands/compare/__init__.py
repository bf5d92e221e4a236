"""`trimtab compare`: measure the gateway against least-connections balancing, on the same servers."""
