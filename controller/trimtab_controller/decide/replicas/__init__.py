"""How much room the HPA has: its minReplicas, maxReplicas and targets, never how many replicas there are.

`controller` reads from top to bottom: what asks for replicas (`pressure`, `demand`, `schedule`), the bounds that follow (`bounds`), and
what may hold them or make a move smaller (`guards`). Whether the HPA may be touched at all is said by `may_touch`.
"""
