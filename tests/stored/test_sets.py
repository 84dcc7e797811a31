"""What any release has stored opens whole."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore import levels
from kvstore.node.features import SUPPORTED
from tests.stored import contents, sets
from tests.stored.site import WAIT_S, Site
from tests.support.redis_nodes import wait_until_answering

pytestmark = [pytest.mark.slow, pytest.mark.always]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with sets.cluster_in(tmp_path / "cluster") as cluster:
        yield Site(cluster)


def start(site: Site) -> None:
    site.cluster.start()
    site.cluster.wait_until(lambda: site.send("GET", "/readyz").status == 200, WAIT_S, "it is not ready")
    wait_until_answering(site.cluster.redis["n1"])


def start_from(site: Site, name: str, place: Path, stopped_s: float = 60.0) -> contents.Notes:
    """Time passes while a node is stopped, so the node gets the date of `stopped_s` after its kill."""
    stored, notes = sets.unpack(name, place)
    assert all(sets.backlog_of(stored))
    site.cluster.data["n1"], site.cluster.date_shift_s = stored, stopped_s - sets.age_s(stored)
    site.cluster.token = notes.get("admin")
    start(site)
    return notes


def test_each_feature_level_has_a_directory(tmp_path: Path) -> None:
    found = {sets.unpack(name, tmp_path / name)[1]["level"] for name in sets.names("directory")}
    assert found >= {*range(levels.OLDEST + 1)}


@pytest.mark.parametrize("name", sets.names("directory"))
def test_a_directory_opens_whole(site: Site, tmp_path: Path, name: str) -> None:
    notes = start_from(site, name, tmp_path)
    contents.check(site, notes)
    assert site.call("GET", "/v1/cluster")["feature_level"] == max(notes["level"], levels.OLDEST)
    site.kvctl("cluster", "verify")
    assert "Traceback" not in site.cluster.log("n1")


def test_two_days_in_a_directory_end_a_delay_and_no_hold(site: Site, tmp_path: Path) -> None:
    notes = start_from(site, "directory-0.10", tmp_path, stopped_s=2 * 86_400)
    assert site.call("POST", "/v1/queues/later/take")["value"] == "delayed"
    assert float(site.get("timed").headers["KV-TTL"]) < contents.YEAR_S - 2 * 86_400 + 60
    assert site.call("GET", "/v1/locks/door")["fence"] == notes["lock"]["fence"]
    site.call("POST", f"/v1/queues/jobs/{notes['job']}/ack")


@pytest.mark.parametrize("name", ["directory-0.1", "directory-0.3"])
def test_a_backup_of_an_opened_directory_restores_whole(site: Site, tmp_path: Path, name: str) -> None:
    with sets.cluster_in(tmp_path / "source") as cluster:
        cluster.data["n1"], notes = sets.unpack(name, tmp_path)
        cluster.token = notes.get("admin")
        start(source := Site(cluster))
        source.kvctl("backup", "create", tmp_path / "backup")
    start(site)
    site.kvctl("backup", "restore", tmp_path / "backup")
    contents.check(site, notes, is_copy=True)


def test_a_mirror_copies_an_opened_directory_whole(site: Site, tmp_path: Path) -> None:
    start(site)
    with sets.cluster_in(tmp_path / "source") as cluster:
        cluster.data["n1"], notes = sets.unpack("directory-0.1", tmp_path)
        start(source := Site(cluster))
        with source.start_kvctl("mirror", "--to", site.cluster.client["n1"]) as mirror:
            try:
                cluster.wait_until(lambda: site.peek("twice").status == 200, WAIT_S, "nothing is copied")
                source.put("_redis/streamed", b"1")
                cluster.wait_until(lambda: site.peek("_redis/streamed").status == 200, WAIT_S, "no cut")
            finally:
                mirror.kill()
    site.kvctl("cluster", "promote")
    contents.check(site, notes, is_copy=True)


@pytest.mark.parametrize("name", [*sets.names("backup"), *sets.names("archive")])
def test_a_backup_or_archive_restores_whole(site: Site, tmp_path: Path, name: str) -> None:
    stored, notes = sets.unpack(name, tmp_path)
    start(site)
    site.kvctl("backup", "verify", stored)
    site.kvctl("backup", "restore", stored, "--shift-deadlines")  # The sets grow older than their TTLs.
    site.cluster.token = notes["admin"]
    site.kvctl("backup", "restore", stored, "--shift-deadlines")  # This one compares the store with it.
    contents.check(site, notes, is_copy=True, has_versions=notes["level"] >= 4)
    assert site.call("GET", "/v1/cluster")["feature_level"] == SUPPORTED


@pytest.mark.parametrize("name", sets.names("standby"))
def test_a_standby_is_promoted_whole(site: Site, tmp_path: Path, name: str) -> None:
    site.cluster.data["n1"], notes = sets.unpack(name, tmp_path)
    site.cluster.token = notes["admin"]
    start(site)
    assert site.send("PUT", "/v1/kv/a", b"1").status != 201
    site.kvctl("cluster", "promote")
    contents.check(site, notes, is_copy=True, has_versions=notes["level"] >= 4)
