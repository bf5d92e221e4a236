"""The plain values that the controller's packages exchange. No clients, clocks or I/O."""
