"""The findings of `kvctl doctor` about the patterns in stored policies and tokens."""

import json

import pytest

from kvstore.cli.monitoring import stored_patterns
from kvstore.client import Client
from kvstore.gateway.tokens import PREFIX
from kvstore.service.diagnosis.checks import OK, WARNING
from tests.support.live_cluster import problem


@pytest.fixture
def client(cluster):
    with Client(*cluster.endpoints) as made:
        yield made


def put_policy(cluster, name, *patterns):
    """Store a policy directly, because the API refuses a pattern that cannot match."""
    policy = {"by": "ip", "rate": "1/hour", "endpoints": patterns}
    cluster.fill({f"_limits/{name}".encode(): json.dumps(policy).encode()})


def put_token(client, digit, *patterns):
    client.put(
        PREFIX + digit * 64, json.dumps({"api_key": "sha256:" + digit * 64, "allowed_routes": patterns})
    )


def test_doctor_warns_of_patterns_that_cannot_match(client, cluster):
    put_policy(cluster, "old", "/users/:id", "/fine")
    put_token(client, "a", "GET /users/{id}", "/fine")
    put_token(client, "b", "TRACE /x")
    client.put(PREFIX + "c", b"\xff")
    finding = stored_patterns.check(client)
    assert (finding.state, finding.found) == (
        WARNING,
        f"cannot match: policy old '/users/:id', token {'b' * 16} 'TRACE /x'",
    )


def test_a_placeholder_can_match(client, cluster):
    put_policy(cluster, "users", "/users/{id}")
    assert stored_patterns.check(client).state == OK


def test_doctor_does_not_pass_what_it_could_not_read(client, cluster):
    cluster.before = lambda scrapes: problem(403, "denied")
    finding = stored_patterns.check(client)
    assert finding.state == WARNING
    assert "tokens cannot be read (denied)" in finding.found
