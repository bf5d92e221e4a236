"""Run the whole product under random traffic and faults, and check what users were promised."""
