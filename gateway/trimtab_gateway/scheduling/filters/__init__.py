"""The filters of `pipeline`. Each gets at least one server, and changes nothing."""
