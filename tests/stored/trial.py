"""Kills three nodes of each real release amid transactions, and has today's code serve all that they stored.

    python -m tests.stored.trial [RELEASE...]

It needs the git history and some minutes, and no CI script runs it. Run it after changing how directories are
raised to the oldest feature level.
"""

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from kvstore import levels
from tests.stored import contents, sets
from tests.stored.make import KILLS_MAX, RELEASES, level_of, site_of
from tests.stored.site import WAIT_S, Site
from tests.support.redis_nodes import wait_until_answering

SHARDS = 4
LAGGARD = "n3"


def trial(release: str, place: Path) -> str | None:
    """Returns a line that describes the trial, or None if the kill has met no open transaction."""
    with site_of(release, place, nodes=3, shards=SHARDS) as old:
        cluster, notes = old.cluster, contents.fill(old, level_of(release))
        cluster.kill(LAGGARD)
        cluster.wait_until(
            lambda: {*cluster.leaders("n1").values()} <= {"n1", "n2"}, WAIT_S, "there are no new leaders"
        )
        with contents.transactions(old, notes) as acknowledged:
            cluster.wait_until(lambda: min(acknowledged) >= 20, WAIT_S, "no transactions", 0.001)
            # Both are frozen first, so that neither outlives the other by much.
            for act in (cluster.pause, cluster.kill):
                for name in ("n1", "n2"):
                    act(name)
        backlog = sets.backlog_of(cluster.data["n1"])
        if not all(backlog):
            return None

        cluster.environment.clear()
        for name in (LAGGARD, "n1"):
            cluster.start(name)
            cluster.wait_until(lambda: cluster.is_serving(name), WAIT_S, f"{name} does not answer")  # noqa: B023
        site = Site(cluster)
        cluster.wait_until(lambda: site.get("twice").status == 200, WAIT_S, "two of three do not serve")
        cluster.start("n2")
        for name in cluster.names:
            cluster.wait_until(lambda: cluster.get(name, "/readyz"), WAIT_S, f"{name} is not ready")  # noqa: B023
        if cluster.redis:
            wait_until_answering(cluster.redis["n1"])
        contents.check(site, notes)
        site.kvctl("cluster", "verify")
        assert {cluster.get(name, "/v1/cluster")["feature_level"] for name in cluster.names} == {
            levels.OLDEST
        }
        assert "Traceback" not in "".join(map(cluster.log, cluster.names))
    return (
        f"{LAGGARD} was {sum(acknowledged)} transactions behind; n1 had {backlog.unapplied_entries} "
        f"unapplied entries and {backlog.open_transactions} undecided transactions; all is served"
    )


if __name__ == "__main__":
    for release in sys.argv[1:] or RELEASES:
        with TemporaryDirectory() as scratch:
            lines = (trial(release, Path(scratch, str(attempt))) for attempt in range(KILLS_MAX))
            print(f"{release}: {next(filter(None, lines))}", flush=True)
