"""The part of `trimtab validate` that checks server profiles."""
