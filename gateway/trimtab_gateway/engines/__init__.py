"""What differs between the kinds of server, and the state of each engine."""
