"""The chart's Job adds each generated token once, and leaves the operator's changes alone."""

import runpy
from collections.abc import Callable, Iterator
from http.client import HTTPConnection

import pytest

from tests.support.live_cluster import LiveCluster
from tests.support.pods import CHART

USER, ROLE = "/v1/users/chart-backup", "/v1/roles/chart-backup"
type Job = Callable[[str], None]


@pytest.fixture
def cluster() -> Iterator[LiveCluster]:
    with LiveCluster() as running:
        yield running


@pytest.fixture
def job(cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> Job:
    """Runs it without TLS, for the token with this tag."""
    for name, value in {"CA": "", "TOKEN": "", "ENDPOINTS": cluster.endpoints[0]}.items():
        monkeypatch.setenv(f"KVCTL_{name}", value)
    add = runpy.run_path(str(CHART / "files/add_users.py"))["add"]
    add.__globals__.update(HTTPSConnection=lambda address, **_: HTTPConnection(address), trusting=str)
    return lambda tag: add(f"kv_chart-backup.{tag}_{'s' * 40}", ["backup"])


@pytest.mark.parametrize("revoked", [USER, f"{USER}?token=chart-backup.1"])
def test_a_revoked_token_and_changed_grants_stay(cluster: LiveCluster, job: Job, revoked: str) -> None:
    job("1")
    assert cluster.ask("GET", USER)["tokens"] == ["chart-backup.1"]
    assert cluster.ask("GET", ROLE)["grants"] == ["backup"]
    cluster.ask("DELETE", revoked)
    cluster.ask("PUT", ROLE, {"grants": ["metrics"]})
    job("1")
    assert not any(each["tokens"] for each in cluster.ask("GET", "/v1/users")["users"])
    assert cluster.ask("GET", ROLE)["grants"] == ["metrics"]


def test_a_user_that_exists_gains_only_the_token(cluster: LiveCluster, job: Job) -> None:
    job("1")
    cluster.ask("PUT", ROLE, {"grants": ["metrics"]})
    cluster.ask("PUT", USER, {"roles": []})
    job("2")
    user = cluster.ask("GET", USER)
    assert (user["tokens"], user["roles"]) == (["chart-backup.1", "chart-backup.2"], [])
    assert cluster.ask("GET", ROLE)["grants"] == ["metrics"]
