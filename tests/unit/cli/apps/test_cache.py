import json

import pytest

from tests.support.live_cluster import LiveCluster, change_before_put
from tests.unit.cli.conftest import Run


def test_a_cache_is_made_once_shown_and_removed(run: Run, cluster: LiveCluster) -> None:
    made = run("cache", "create", "pages", "--capacity", "1MiB", "--policy", "sieve", "--ttl", "600")
    assert made.exit_code == 0, made.stderr
    assert run("cache", "create", "pages").exit_code == 4
    cluster.ask("PUT", "/v1/caches/pages/k", "v")
    shown = json.loads(run("cache", "get", "pages", "-o", "json").stdout)
    assert (shown["capacity"], shown["ttl"], shown["entries"]) == ("1MiB", "10m", 1)
    assert "sieve" in run("cache", "ls").stdout
    assert run("cache", "rm", "pages").exit_code == 0
    assert run("cache", "rm", "pages").exit_code == 3
    assert run("cache", "get", "pages").exit_code == 3


def test_caches_are_applied_from_a_file(run: Run) -> None:
    text = b"a: {capacity: 1MiB}\nb: {capacity: 2MiB, policy: lfu}"
    for expected in ("new", "same"):
        applied = run("cache", "apply", "-", "-o", "json", stdin=text)
        assert [row["change"] for row in json.loads(applied.stdout)["caches"]] == [expected] * 2


@pytest.mark.parametrize(
    ("text", "named"),
    [
        (b"a: {capacity: much}", "a.capacity must be bytes, or a size"),
        (b"a", "expected caches by name"),
        (b"a b: {capacity: 1MiB}", "a name must have"),
    ],
)
def test_a_bad_file_names_what_is_wrong(run: Run, text: bytes, named: str) -> None:
    refused = run("cache", "apply", "-", stdin=text)
    assert (refused.exit_code, named in refused.stderr) == (2, True), refused.stderr


def test_more_than_the_nodes_have_is_refused(run: Run) -> None:
    refused = run("cache", "create", "pages", "--capacity", "1GiB")
    assert refused.exit_code == 2
    assert "limits.cache_bytes_max" in refused.stderr


def test_create_does_not_replace_a_cache_that_is_made_at_the_same_time(
    run: Run, cluster: LiveCluster
) -> None:
    change_before_put(cluster, "/v1/caches/pages", {"capacity": "2MiB"})
    refused = run("cache", "create", "pages")
    assert (refused.exit_code, "there is a cache pages already" in refused.stderr) == (4, True)
    assert cluster.ask("GET", "/v1/caches/pages")["capacity"] == "2MiB"
