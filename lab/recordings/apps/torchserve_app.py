"""A TorchServe handler."""

from sleeper import infer_blocking


def handle(batch, _context):
    if batch is None:  # the model is being loaded
        return None
    return [infer_blocking(**request["body"]) for request in batch]
