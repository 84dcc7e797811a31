import pytest

from kvstore.client.transport import sites
from tests.support.live_cluster import LiveCluster
from tests.support.store_states import switched_away


@pytest.mark.slow
def test_an_export_prefers_the_new_site_and_warns_of_the_old(run, monkeypatch):
    monkeypatch.setattr(sites, "ANSWER_S", 30)
    with LiveCluster() as old, LiveCluster(seed=2) as new:
        [first, *_], [second, *_] = old.endpoints, new.endpoints
        run("--endpoints", first, "put", "x", "old")
        run("--endpoints", second, "put", "x", "new")
        with switched_away(old):
            alone, both = (run("--endpoints", each, "export") for each in (first, f"{first},{second}"))
    assert ('"old"' in alone.stdout, "so its data is old" in alone.stderr) == (True, True)
    assert ('"new"' in both.stdout, "so its data is old" in both.stderr) == (True, False)
