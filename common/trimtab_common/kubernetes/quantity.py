"""Parse Kubernetes quantities. The client library's parser would import the whole client."""

import re
from collections.abc import Mapping
from fractions import Fraction

_DECIMAL_SUFFIXES = ("n", "u", "m", "", "k", "M", "G", "T", "P", "E")
_BINARY_SUFFIXES = ("Ki", "Mi", "Gi", "Ti", "Pi", "Ei")
_FACTORS: Mapping[str, Fraction] = {
    **{suffix: Fraction(1000) ** power for power, suffix in enumerate(_DECIMAL_SUFFIXES, start=-3)},
    **{suffix: Fraction(1024) ** power for power, suffix in enumerate(_BINARY_SUFFIXES, start=1)},
}
_NUMBER = r"(?=\.?\d)\d{0,30}(?:\.\d{0,30})?(?:[eE][-+]?\d{1,2})?"
_QUANTITY = re.compile(rf"\+?({_NUMBER})({'|'.join(_FACTORS)})", re.ASCII)


def parse_quantity(quantity: object) -> float | None:
    """Convert a quantity such as 5, `500m`, `1e3` or `2Gi` to a number; None if it is not one."""
    match = _QUANTITY.fullmatch(str(quantity))
    return float(Fraction(match[1]) * _FACTORS[match[2]]) if match else None
