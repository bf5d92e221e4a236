"""Parse HPAs and ScaledObjects, determine who owns their fields, and build the patches for them. Pure."""
