"""Step 3: keep replicas that the load no longer needs, for a recent peak (`stabilization`) or a surge (`surges`)."""
