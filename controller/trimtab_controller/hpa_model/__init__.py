"""A model of Kubernetes' HPA controller, for backtests, simulations and the direct scale-down."""
