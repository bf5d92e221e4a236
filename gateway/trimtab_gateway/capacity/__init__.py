"""How much each engine can take, and who holds it: `record` answers, `learner` measures, and `ledger` counts claims."""
