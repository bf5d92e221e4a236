"""Generated responses and policy files, for tests of the isolation between tenants."""
