"""How much each engine can take, and who holds it: `record` answers, and `learner` measures."""
