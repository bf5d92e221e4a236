"""`serve --replace`: a successor takes over from a running gateway, its predecessor."""
