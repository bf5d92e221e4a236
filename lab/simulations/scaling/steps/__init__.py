"""Steps of the load on servers that count only finished requests."""
