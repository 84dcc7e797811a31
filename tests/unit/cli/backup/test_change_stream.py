"""The reader of the change stream over HTTP. `tests/sim/stories/backup/test_change_stream.py` has the
faults."""

import json
import time
from contextlib import closing
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from kvstore.backup import change_stream
from kvstore.backup.change_stream import ChangeStream
from kvstore.backup.full.copying import Copier
from kvstore.backup_format import reader
from kvstore.backup_format.changes import Cut, Position, StreamLost
from kvstore.backup_format.pace import Pace
from kvstore.client import Client
from tests.sim.clients.stream_clients import Copy
from tests.support.live_cluster import LiveCluster
from tests.unit.cli.conftest import Run


def begun(client: Client) -> Position:
    return Position.of_backup(Copier(client._driver, Pace(), print, is_partial=False).begin())


@pytest.mark.slow
def test_the_stream_continues_a_backup_and_shows_its_lag(run: Run, cluster: LiveCluster) -> None:
    copy = Copy()
    with closing(Client(*cluster.endpoints)) as client, patch.object(reader, "CUT_S", 0.0):
        with ChangeStream(client._driver, "offsite", begun(client)) as stream:
            run("lease", "grant", "90s", "--id", "w7")
            run("put", "leased", "here", "--lease", "w7", "--content-type", "a/b")
            client.put("gone", "soon")
            cuts = []
            for item in stream:
                copy.apply(item)
                if isinstance(item, Cut):
                    stream.confirm(item)
                    cuts.append(sorted(copy.rows))
                    client.delete("gone")
                if len(cuts) == 2:
                    stream.stop()
        assert cuts == [[b"gone", b"leased"], [b"leased"]]
        assert copy.rows[b"leased"] == [b"leased", b"here", "a/b", b"w7", None, 1, 1, 1]
        assert copy.leases == {b"w7": [b"w7", 90_000]}
    listed = json.loads(run("cluster", "change-readers", "-o", "json").stdout)["followers"]
    assert [each["name"] for each in listed] == ["offsite"]
    table = run("cluster", "change-readers", "-o", "table").stdout
    assert (table.startswith("CHANGE READER"), "offsite" in table) == (True, True)
    assert "'other'" in run("cluster", "change-readers", "--retire", "other").stderr
    assert run("cluster", "change-readers", "--retire", "offsite").exit_code == 0
    assert "offsite" not in run("cluster", "change-readers").stdout


def test_another_cluster_is_named(cluster: LiveCluster) -> None:
    with closing(Client(*cluster.endpoints)) as client:
        elsewhere = replace(begun(client), cluster_id="ab" * 16)
        with pytest.raises(StreamLost, match="another cluster"), ChangeStream(client._driver, "a", elsewhere):
            pass


@pytest.mark.parametrize(("hours", "word"), [(-1, "behind"), (1, "ahead of")])
def test_a_wrong_clock_is_reported_and_stored(cluster: LiveCluster, hours: int, word: str) -> None:
    events = []
    with (
        closing(Client(*cluster.endpoints)) as client,
        patch.object(change_stream, "_now_s", lambda: time.time() + 3600 * hours),
        ChangeStream(client._driver, "a", begun(client), events.append) as stream,
    ):
        cut = next(item for item in stream if isinstance(item, Cut))
    assert (round(cut.skew_ms / 3_600_000), f"{word} the cluster's" in events[0].text) == (hours, True)
