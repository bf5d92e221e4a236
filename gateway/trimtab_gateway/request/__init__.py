"""The first stage of a request: parse its headers, and collect its body if that holds a prompt."""
