"""Turn the bytes of a user's file into text: UTF-8, unless a byte order mark says UTF-16, as PowerShell writes it."""

import codecs
from collections.abc import Callable

import webencodings

MARK_INVALID = "trimtab-mark-invalid"
"""An error handler that puts a lone surrogate in place of invalid bytes, so that this text cannot be encoded again."""
codecs.register_error(MARK_INVALID, lambda error: ("\udcfd", error.end))


def decode_text(data: bytes, errors: str = "strict") -> str:
    """Return a file's text, without its byte order mark. `errors` is as for `bytes.decode`."""
    return chunk_decoder(errors)(data, True)


def chunk_decoder(errors: str) -> Callable[[bytes, bool], str]:
    """Return a function that decodes a file's next chunk. Its second argument says whether that is the last one."""
    return webencodings.IncrementalDecoder(webencodings.UTF8, errors).decode  # type: ignore[no-any-return]
