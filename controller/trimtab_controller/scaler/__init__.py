"""What scales a service: an HPA or a ScaledObject is read once, whose it is, whether it may be written, and what to write. Pure."""
