"""Step 2: what the sizing methods share. Each returns a `demand`, and lists its `floor`s.

`schedule`, `due_jobs`, `workers` and `crashes` give floors of their own.
"""
