"""Redis Cluster: the same calls through clients that route by hash slot."""

import pytest
from balancer_lab import eventually

pytestmark = pytest.mark.integration

A, B = "http://10.0.0.1:8000", "http://10.0.0.2:8000"


def test_a_cluster_client_follows_the_ranking_and_shares_counts(redis_cluster, follow, own_client):
    redis_cluster.publish(1, {A: 1.0})
    balancer = follow(own_client("RedisCluster", host="127.0.0.1", port=redis_cluster.port), poll_seconds=3600)
    assert balancer.best() == A
    eventually(lambda: balancer.status().clients == 1)
    redis_cluster.publish(2, {B: 1.0})
    eventually(lambda: balancer.status().seq == 2)
    assert balancer.status().fault == ""
    balancer.close()
