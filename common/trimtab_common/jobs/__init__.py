"""The index of HTTP jobs, and what an operator does with it. The gateway and `trimtab queue` share this."""
