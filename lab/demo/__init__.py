"""A one-minute demo of the whole control loop on real processes, compared with round robin."""
