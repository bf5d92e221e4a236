"""`trimtab replay`: backtest policies against Prometheus history or the decision journal."""
