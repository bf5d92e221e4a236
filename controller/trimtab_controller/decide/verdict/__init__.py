"""Judge the SLO as the clients see it, for reports. No decision depends on this verdict."""
