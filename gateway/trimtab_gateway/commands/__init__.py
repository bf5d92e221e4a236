"""The commands `trimtab gateway` and `trimtab serve`, which assemble a gateway from flags and policy files."""
