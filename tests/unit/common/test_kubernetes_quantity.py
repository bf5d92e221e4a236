"""Quantities are read as the Kubernetes client reads them."""

import pytest
from kubernetes.utils import parse_quantity as parse_with_client

from trimtab_common.kubernetes.quantity import parse_quantity


@pytest.mark.parametrize("text", [5, 0.25, ".5", "+2", "500m", "1500u", "7n", "2k", "1e3", "1E", "2Ki", "1.5Gi", "1Ti"])
def test_a_quantity_has_the_value_that_the_client_gives_it(text):
    assert parse_quantity(text) == float(parse_with_client(text))


@pytest.mark.parametrize(
    "text", [None, "", ".", "m", "1.2.3", "5 cores", "nan", "inf", "1e999", pytest.param("9" * 400, id="400 digits")]
)
def test_anything_else_is_no_quantity(text):
    assert parse_quantity(text) is None
