"""What the controller and the gateway both use: policies, settings, errors, clients and the dashboard shell."""
