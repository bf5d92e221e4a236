"""Parsing Redis URLs, and the advice given for Redis errors."""

import re

import pytest
from redis import exceptions

from trimtab._redis_topology import RedisTopology, describe_error


@pytest.mark.parametrize(
    ("url", "hosts", "master", "read"),
    [
        ("redis://r", [("r", 6379)], "", "redis://r:6379/0"),
        ("redis://r:7000/3", [("r", 7000)], "", "redis://r:7000/3"),
        ("rediss://u:p%40@r/0?ssl_cert_reqs=none", [("r", 6379)], "", "rediss://u:p%40@r:6379/0?ssl_cert_reqs=none"),
        ("redis://:p@[::1]:7000", [("::1", 7000)], "", "redis://:p@[::1]:7000/0"),
        ("valkeys://r/1", [("r", 6379)], "", "rediss://r:6379/1"),
        ("redis://a:1,b:2,c/0", [("a", 1), ("b", 2), ("c", 6379)], "", "redis://a:1/0"),
        ("redis://:p@a:1/0,redis://:p@b:2/0", [("a", 1), ("b", 2)], "", "redis://:p@a:1/0"),
        ("redis-cluster://a:1,b:2", [("a", 1), ("b", 2)], "", "redis://a:1/0"),
        ("redis+sentinel://a,b:7/main/2", [("a", 26379), ("b", 7)], "main", "redis://a:26379/2"),
        ("rediss+sentinel://u:p@a/main", [("a", 26379)], "main", "rediss://u:p@a:26379/0"),
        ("redis-sentinel://a/0?sentinelMasterId=main", [("a", 26379)], "main", "redis://a:26379/0"),
        ("redis-sentinel://a:1/1#main", [("a", 1)], "main", "redis://a:1/1"),
        ("sentinel://a:1;sentinel://b:2?master_name=main", [("a", 1), ("b", 2)], "main", "redis://a:1/0"),
        ("redis://a:26379/?master=main&protocol=3", [("a", 26379)], "main", "redis://a:26379/0?protocol=3"),
        ("redis:///2", [("localhost", 6379)], "", "redis://localhost:6379/2"),
        ("unix:///run/redis.sock?db=1", [], "", "unix:///run/redis.sock?db=1"),
        ("redis+socket:///run/redis.sock", [], "", "unix:///run/redis.sock"),
    ],
)
def test_common_redis_url_forms_are_parsed(url, hosts, master, read):
    place = RedisTopology(url)
    assert (list(place.hosts), place.master, place.url) == (hosts, master, read)


@pytest.mark.parametrize(
    "url", ["http://r", "r:6379", "redis://r:port", "redis://r:0", "redis://a:b:1", "redis://r?db=x"]
)
def test_invalid_redis_url_is_rejected_at_once(url):
    with pytest.raises(ValueError, match=r"one of these forms|not a valid HOST:PORT|'db'"):
        RedisTopology(url)


@pytest.mark.parametrize(
    ("error", "said"),
    [
        (exceptions.MovedError("280 127.0.0.1:7001"), "one node of a Redis Cluster.*RedisCluster"),
        (exceptions.AuthenticationError("HELLO must be called with the client already authenticated"), "redis://:PASS"),
        (exceptions.ResponseError("SELECT is not allowed in cluster mode"), "with /0"),
        (exceptions.ConnectionError("Error 111 connecting to r:1.\nrefused"), "^Error 111 connecting to r:1. refused$"),
    ],
)
def test_redis_errors_are_reported_with_advice(error, said):
    assert re.search(said, describe_error(error))
