"""The filters that may drop every engine, so that a request keeps waiting. `gatekeeper` applies them."""
