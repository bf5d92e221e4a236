"""The ways to size a fleet. Each is one `SizingMethod`, with its own floors, and `choice` picks one for a tick.

To add a floor, write a file in `size/` or `hold/` with a function that returns a `Floor`, and list it in a method's
`assess`. A floor that remembers something gets a field in `FloorStates`, which `learning` updates.
"""
