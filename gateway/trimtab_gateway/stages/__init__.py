"""The stages of a request, from its headers to the end of its response. `ext_proc.handle` takes it through them."""
