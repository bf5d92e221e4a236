"""`trimtab serve`: the picker with servers that the user lists, and an Envoy that it runs itself."""
