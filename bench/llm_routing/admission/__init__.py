"""The benchmark of admission control: goodput under overload, and its cost below capacity."""
