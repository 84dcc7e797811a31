"""Makes golden sets with the real releases, which it takes from the git history.

    python -m tests.stored.make [NAME...]

Without names it makes the sets that are missing. A new release adds its commit to `RELEASES`, and a set for
each format that it has changed.
"""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.stored import contents, sets
from tests.stored.contents import Notes
from tests.stored.site import WAIT_S, Site
from tests.support.redis_nodes import wait_until_answering
from tests.support.releases import released

RELEASES = {
    "0.1": "2f8004d",
    "0.2": "e2f4ddf",
    "0.3": "097fbee5",
    "0.4": "6fe02347",
    "0.5": "da47dc07",
    "0.6": "7fd086c3",
    "0.7": "923bcb6d",
    "0.8": "084be0b9",
    "0.9": "4604a584",
    "0.10": "717208cf8",
}
"""The commit of each release. Its place in this list is the feature level that it has added."""
KILLS_MAX = 20


def level_of(release: str) -> int:
    return list(RELEASES).index(release)


@contextmanager
def site_of(release: str, place: Path, nodes: int = 1, shards: int = 2) -> Iterator[Site]:
    """A new cluster of that release."""
    level = level_of(release)
    with sets.cluster_in(place, nodes, shards, has_ports=level >= 2) as cluster:
        site = Site(cluster)
        start(site, release)
        cluster.wait_until(
            lambda: all(
                cluster.get(name, "/v1/cluster").get("feature_level", 0) == level for name in cluster.names
            ),
            WAIT_S,
            f"the cluster is not at level {level}",
        )
        if cluster.redis:
            wait_until_answering(cluster.redis["n1"])
        yield site


def start(site: Site, release: str) -> None:
    (place := site.cluster.directory / release).mkdir(exist_ok=True)
    site.code = released(RELEASES[release], place)
    site.cluster.environment["PYTHONPATH"] = str(site.code)
    site.cluster.start()
    site.cluster.wait_until_served(WAIT_S)


def directory(release: str, place: Path, last_run_by: str | None = None) -> tuple[Path, Notes]:
    """A clean stop puts the contents into the tablets. Then the node is killed amid transactions."""
    for attempt in range(KILLS_MAX):
        with site_of(release, place / str(attempt)) as site:
            cluster, notes = site.cluster, contents.fill(site, level_of(release))
            cluster.stop("n1")
            start(site, last_run_by or release)
            with contents.transactions(site, notes) as acknowledged:
                cluster.wait_until(lambda: min(acknowledged) >= 3, WAIT_S, "no transactions", 0.001)
                cluster.kill("n1")
            if all(sets.backlog_of(cluster.data["n1"])):
                return cluster.data["n1"], notes
    raise SystemExit(f"none of {KILLS_MAX} kills left both unapplied entries and open transactions")


def backup(release: str, place: Path) -> tuple[Path, Notes]:
    with site_of(release, place) as site:
        notes = contents.fill(site, level_of(release))
        site.kvctl("backup", "create", place / "backup")
    return place / "backup", notes


def archive(release: str, place: Path) -> tuple[Path, Notes]:
    """The full backup has the contents, and the files of changes have transactions and a deletion."""
    with site_of(release, place) as site:
        notes = contents.fill(site, level_of(release))
        site.put("deleted", b"1")
        with _running(site, "backup", "follow", place / "archive"):
            site.cluster.wait_until(lambda: any(place.glob("archive/**/manifest.json")), WAIT_S, "no backup")
            _change(site, notes)
            _await_archiver(site)
    return place / "archive", notes


def standby(release: str, place: Path) -> tuple[Path, Notes]:
    """The directory of a standby that has applied all of its source's changes."""
    with site_of(release, place / "source") as site, site_of(release, place / "standby") as target:
        notes = contents.fill(site, level_of(release)) | {"is_standby": True}
        site.put("deleted", b"1")
        target.cluster.token = notes["admin"]
        with _running(site, "mirror", "--to", target.cluster.client["n1"], KVCTL_TO_TOKEN=notes["admin"]):
            site.cluster.wait_until(lambda: target.get("deleted").status == 200, WAIT_S, "nothing is copied")
            _change(site, notes)
            site.cluster.wait_until(lambda: target.get("deleted").status == 404, WAIT_S, "no cut is applied")
        target.cluster.kill("n1")
    return target.cluster.data["n1"], notes


def _change(site: Site, notes: Notes) -> None:
    with contents.transactions(site, notes) as acknowledged:
        site.cluster.wait_until(lambda: min(acknowledged) >= 3, WAIT_S, "no transactions")
    site.call("DELETE", "/v1/kv/deleted")


def _await_archiver(site: Site) -> None:
    """Waits until the archiver has stored a cut from after now."""
    begun_s = time.monotonic()

    def has_caught_up() -> bool:
        readers = site.call("GET", "/v1/followers")["followers"]
        return any(each["lag_ms"] / 1000 < time.monotonic() - begun_s - 2 for each in readers)

    site.cluster.wait_until(has_caught_up, WAIT_S, "the changes are not stored", 0.5)


@contextmanager
def _running(site: Site, *words: str | Path, **variables: str) -> Iterator[None]:
    with site.start_kvctl(*words, **variables) as process:
        try:
            yield
        finally:
            process.terminate()
            print(process.communicate(timeout=WAIT_S)[1], end="")


SETS: dict[str, Callable[[Path], tuple[Path, Notes]]] = {
    **{f"directory-{release}": partial(directory, release) for release in RELEASES},
    "directory-0.2-left-by-0.9": partial(directory, "0.2", last_run_by="0.9"),
    **{f"backup-{release}": partial(backup, release) for release in ("0.2", "0.3", "0.5")},
    "archive-0.4": partial(archive, "0.4"),
    "standby-0.4": partial(standby, "0.4"),
}

if __name__ == "__main__":
    for name in sys.argv[1:] or [name for name in SETS if name not in sets.names("*")]:
        with TemporaryDirectory() as scratch:
            sets.pack(name, *SETS[name](Path(scratch)))
        print("made", name)
