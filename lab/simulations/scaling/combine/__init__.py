"""The autoscaler with and without `routing.combine`."""
