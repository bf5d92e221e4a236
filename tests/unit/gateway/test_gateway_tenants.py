"""Who counts as a tenant, and when one has more than its share."""

import pytest

from trimtab_gateway.admission.tenants import ACTIVE_SECONDS, MAX_IDLE_TENANTS, Tenants
from trimtab_gateway.request.headers import Request

KEY = "sk-secret-0123456789"


def tenant_of(headers):
    return Request(headers, False).tenant


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        pytest.param({"x-trimtab-tenant": " Acme "}, {"x-trimtab-tenant": "acme"}, True, id="case and spaces"),
        pytest.param({"x-trimtab-tenant": "a", "api-key": KEY}, {"x-trimtab-tenant": "a"}, True, id="name before key"),
        pytest.param({"authorization": f"bearer  {KEY}"}, {"x-api-key": KEY}, True, id="either header"),
        pytest.param({"x-trimtab-tenant": "", "api-key": KEY}, {"api-key": KEY}, True, id="empty name"),
        pytest.param({"api-key": KEY}, {"api-key": KEY + "0"}, False, id="another key"),
        pytest.param({"api-key": KEY}, {}, False, id="no key"),
    ],
)
def test_a_tenant_is_its_name_or_else_its_key(first, second, is_same):
    assert (tenant_of(first) == tenant_of(second)) is is_same


def test_a_tenant_is_short_and_does_not_contain_its_key():
    assert "secret" not in tenant_of({"authorization": f"Bearer {KEY}"})
    assert len(tenant_of({"x-trimtab-tenant": "x" * 60_000})) == 100


def test_many_tenants_leave_a_bounded_number_behind():
    tenants = Tenants()
    for number in range(10 * MAX_IDLE_TENANTS):
        tenants.leave(tenants.arrive(str(number)), 0, 0.0)
    assert len(tenants) == MAX_IDLE_TENANTS


def test_a_tenant_exceeds_its_share_only_while_another_is_active():
    tenants = Tenants()
    *_, busy = (tenants.arrive("busy") for _ in range(10))
    assert not tenants.exceeds_share(busy, 2, 0.0)
    tenants.leave(tenants.arrive("rare"), 0, 0.0)
    assert tenants.exceeds_share(busy, 2, 1.0)
    assert not tenants.exceeds_share(busy, 10, 1.0)
    assert not tenants.exceeds_share(busy, 2, ACTIVE_SECONDS + 1.0)


def test_one_of_several_gateways_remembers_a_rare_tenant_for_longer():
    tenants = Tenants()
    *_, busy = (tenants.arrive("busy") for _ in range(10))
    tenants.leave(tenants.arrive("rare"), 0, 0.0)
    assert tenants.exceeds_share(busy, 2, 3 * ACTIVE_SECONDS - 1.0, gateways=3)
    assert not tenants.exceeds_share(busy, 2, 3 * ACTIVE_SECONDS + 1.0, gateways=3)


@pytest.mark.parametrize(("requests", "exceeds"), [(24, False), (40, True)], ids=["by chance", "far more"])
def test_a_tenant_exceeds_its_share_only_with_far_more_than_another(requests, exceeds):
    tenants = Tenants()
    *_, largest = (tenants.arrive(name) for name in ["a"] * 20 + ["b"] * 20 + ["c"] * requests)
    assert tenants.exceeds_share(largest, 2, 0.0) is exceeds


def test_a_flood_that_was_told_to_retry_keeps_its_share_until_then():
    tenants = Tenants()
    *_, steady = (tenants.arrive("steady") for _ in range(5))
    flood = tenants.arrive("flood")
    tenants.expect_retry(flood, 100_000, retry_at=5.0)
    assert not tenants.exceeds_share(steady, 2, 4.0)
    assert tenants.exceeds_share(steady, 2, 5.0)
