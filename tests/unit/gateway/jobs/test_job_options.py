"""The options of `--jobs`, as people type them."""

import argparse

import pytest
from support.hop_by_hop import HOP_BY_HOP

from trimtab_common.errors import ConfigError
from trimtab_gateway.commands.gateway import job_options
from trimtab_gateway.commands.options import add_serve_arguments
from trimtab_gateway.services.service import Shared


def configure(*flags):
    parser = argparse.ArgumentParser("trimtab serve")
    add_serve_arguments(parser)
    shared = Shared()
    job_options.configure(parser.parse_args(flags), shared)
    return shared.jobs and shared.jobs.options


def test_jobs_are_off_by_default_and_keep_results_for_a_day():
    assert configure() is None
    assert (configure("--jobs").keep_seconds, configure("--jobs").max_backlog) == (86_400, 100_000)


def test_lists_numbers_and_secrets_are_accepted_in_several_spellings(tmp_path):
    (tmp_path / "secret").write_bytes(b"\xef\xbb\xbfwhsec_MDEyMzQ1Njc4OWFiY2RlZg\r\n")
    options = configure(
        *("--jobs", "--jobs-keep=2 hours", "--jobs-max-backlog=1,000", "--jobs-headers=X-A, x-b"),
        *("--jobs-webhook-urls=HTTP://a/x http://b", f"--jobs-webhook-secret-file={tmp_path / 'secret'}"),
    )
    assert (options.keep_seconds, options.max_backlog, options.kept_headers) == (7200, 1000, ("x-a", "x-b"))
    assert (options.webhook_urls, options.webhook_secret) == (("http://a/x", "http://b"), b"0123456789abcdef")


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--state-dir=a", "no effect without --jobs"),
        ("--jobs --jobs-keep=24", "needs a unit"),
        ("--jobs --jobs-max-backlog=0", "whole number"),
        ("--jobs --jobs-headers=Authorization", "holds a key"),
        ("--jobs --jobs-headers=X-Trimtab-Job", "the gateway's own"),
        ("--jobs --jobs-headers=X-A:1", "without values"),
        ("--jobs --jobs-webhook-urls=http://a", "need both"),
        ("--jobs --jobs-webhook-urls=a.example", "expected a URL"),
        ("--jobs --jobs-webhook-urls=http://*.example", "no wildcards"),
        ("--jobs --jobs-webhook-urls=http://a --jobs-webhook-secret-file=/dev/null", "openssl rand"),
    ],
)
def test_an_invalid_option_names_its_cause(flags, message):
    with pytest.raises(ConfigError, match=message):
        configure(*flags.split())


@pytest.mark.parametrize("name", HOP_BY_HOP)
def test_a_hop_by_hop_header_cannot_be_named_for_storage(name):
    with pytest.raises(ConfigError, match=f"{name.lower()} .* cannot be stored"):
        configure("--jobs", f"--jobs-headers={name}")


def test_no_caller_is_an_operator_by_default():
    assert (configure("--jobs").operators, configure("--jobs", "--jobs-operators=local").operators) == ("none", "local")
