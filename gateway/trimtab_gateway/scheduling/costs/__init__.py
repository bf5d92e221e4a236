"""The cost terms of `pipeline`. Each gets at least two servers, and changes nothing."""
