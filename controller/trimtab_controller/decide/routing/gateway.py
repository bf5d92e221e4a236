"""Keep the settings for gateways up to date in a ranking that cannot be renewed."""

from dataclasses import replace

from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.snapshot import AMENDED_SETTINGS


def amend_outdated_settings(view: ServiceView, plan: Plan) -> Plan:
    """Have a kept ranking amended if it has other settings for gateways than the policy."""
    publish = plan.publish
    published = view.published
    if view.policy.spec.routing is None or publish is None or publish.endpoints is not None:
        return plan
    if published is None or not published.published_at:
        return plan
    settings = publish.settings
    has_other_limit = bool(settings.admission or settings.jobs) and published.admission_limit != publish.limit
    if has_other_limit or any(getattr(published, name) != getattr(settings, name) for name in AMENDED_SETTINGS):
        return replace(plan, publish=replace(publish, amends_ranking=True))
    return plan
