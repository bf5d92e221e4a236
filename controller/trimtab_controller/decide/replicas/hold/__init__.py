"""Step 3: keep replicas that the load no longer needs.

They stay for a recent peak (`stabilization`), for the next surge (`surges`), for their open work (`busy_replicas`), or
for their prefix caches (`hit_rate`).
"""
