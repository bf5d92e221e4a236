"""Clients that follow the controller's ranking, beside clients that do not, on MiniLM servers without a gateway."""
