"""The commands' implementations. Each builds a result, then prints it as text or JSON."""
