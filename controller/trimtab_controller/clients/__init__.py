"""The controller's Redis client, and the encoding of the state that it stores there."""
