"""The picker's series that the dashboard and the alerts may query, with their labels."""

GATEWAY_SERIES = {
    "trimtab_gateway_picks_total": {"policy", "method"},
    "trimtab_gateway_prompt_bytes_total": {"policy"},
    "trimtab_gateway_expected_cached_bytes_total": {"policy"},
    "trimtab_gateway_failures_total": {"policy", "class"},
    "trimtab_gateway_pick_seconds_bucket": {"policy", "le"},
    "trimtab_gateway_index_blocks": {"policy"},
    "trimtab_gateway_waiting_requests": {"policy"},
    "trimtab_gateway_wait_seconds_bucket": {"policy", "le"},
    "trimtab_gateway_wait_seconds_count": {"policy"},
    "trimtab_gateway_refused_total": {"policy", "reason"},
    "trimtab_gateway_late_total": {"policy"},
    "trimtab_gateway_admission_shared": {"policy"},
    "trimtab_gateway_unrouted_total": {"reason"},
}
