"""What differs between the kinds of server, as data. `shipped/` has one YAML file for each, and users add others."""
