"""The ways to size a fleet. Each is one folder with a `SizingMethod` and its floors, and `choice` picks one for a tick.

To add a floor, write a file in the method's folder with a function that returns a `Floor`, and list it in
`assess`. A floor that remembers something gets a field in `FloorStates`, which `learning` updates.
"""
