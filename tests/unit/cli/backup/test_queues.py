"""Work queues in a restore."""

from datetime import datetime, timedelta
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from kvstore.backup import scratch
from kvstore.backup.archive import replay
from kvstore.backup.full import restoring
from kvstore.backup.full.files import read_manifest
from kvstore.backup_format.changes import Cut, Keys, Position, ShardPosition
from kvstore.backup_format.manifest import MANIFEST, encode
from kvstore.client import Client
from kvstore.errors import InvalidArgument
from kvstore.placement.hashing import ShardMap
from kvstore.store.queues.layout import Layout, hold_in


@pytest.fixture
def token(run, cluster, tmp_path):
    """Of a held item. The backup also has one that is delayed, and one that has come back. The queue
    `mail` has a dead letter and two delayed puts."""
    with Client(*cluster.endpoints) as kv:
        tokens = []
        for value in ("held", "delayed", "back"):
            kv.queue("q").put(value)
            tokens.append(kv.fetch("POST", "/v1/queues/q/take?ttl=2m")["token"])
        kv.fetch("POST", f"/v1/queues/q/{tokens[1]}/release?delay=2m")
        kv.fetch("POST", f"/v1/queues/q/{tokens[2]}/release")
        kv.queue("mail").put("failing")
        failed = kv.fetch("POST", "/v1/queues/mail/take?max_deliveries=1")["token"]
        kv.fetch("POST", f"/v1/queues/mail/{failed}/release?error=bounced")
        kv.queue("mail").put("late", delay=3600)
        kv.queue("mail").put("soon", delay=2)
    assert run("backup", "create", str(tmp_path)).exit_code == 0
    return tokens[0]


@pytest.mark.slow
def test_holds_and_delays_go_on_after_a_restore_that_was_repeated(run, new, token, tmp_path, monkeypatch):
    restore, step = (
        ("backup", "restore", str(tmp_path), "--endpoints", new.endpoints[0]),
        restoring.restore_step,
    )

    def without_end(name, **fields):
        if name == "end":
            raise InvalidArgument("interrupted")
        return step(name, **fields)

    with monkeypatch.context() as patch:
        patch.setattr(restoring, "restore_step", without_end)
        assert "interrupted" in run(*restore).stderr
    assert run(*restore).exit_code == 0
    assert "still matches" in run(*restore).stderr
    with Client(*new.endpoints) as kv:
        assert kv.fetch("GET", "/v1/queues/q").items() >= {"name": "q", "waiting": 1, "held": 2}.items()
        with kv.queue("q").take(wait=0) as job:
            assert job.value == b"back"
        assert kv.queue("q").take(wait=0) is None
        kv.fetch("POST", f"/v1/queues/q/{token}/ack")
        assert len(list(kv.scan(prefix="_kvstore/queues/d/{q}"))) == 1
        mail = kv.queue("mail")
        with mail.take(wait=60) as job:
            assert job.value == b"soon"
        assert [(each.value, each.error) for each in mail.dead_letters()] == [(b"failing", "bounced")]
        assert mail.retry_dead() == 1
        with mail.take(wait=0) as job:
            assert (job.value, job.deliveries) == (b"failing", 1)
        assert (mail.peek(), mail.info().held) == (None, 1)


@pytest.mark.parametrize("shifts", [False, True])
def test_a_delay_runs_on_while_its_backup_ages(run, cluster, new, tmp_path, shifts):
    with Client(*cluster.endpoints) as kv:
        for value, delay in (("due", "1h"), ("later", "5h")):
            kv.queue("q").put(value, delay=delay)
    assert run("backup", "create", str(tmp_path)).exit_code == 0
    manifest = read_manifest(tmp_path)
    created = datetime.fromisoformat(manifest.created) - timedelta(hours=2)
    (tmp_path / MANIFEST).write_bytes(encode(replace(manifest, created=created.isoformat())))
    done = run(
        "backup", "restore", str(tmp_path), "--endpoints", new.endpoints[0], *["--shift-deadlines"] * shifts
    )
    assert done.exit_code == 0, done.stderr
    with Client(*new.endpoints) as kv:
        assert [round(each.due_in_s / 3600) for each in kv.queue("q").delayed()] == (
            [1, 5] if shifts else [3]
        )
        if not shifts:
            with kv.queue("q").take(wait=0) as job:
                assert job.text == "due"


def test_a_moment_of_an_archive_has_all_holds_by_one_clock():
    clocks, shard_of = (1_000, 90_000_000), ShardMap(2).shard_of
    keys = [Layout(b"q%d" % number).hold(1) for number in range(8)]
    assert {shard_of(key) for key in keys} == {0, 1}
    rows = [[key, b'["",1,0,%d]' % (clocks[shard_of(key)] + 500), None, None, None] for key in keys]
    with scratch.database(replay.SCHEMA) as tables:
        moment = replay.Moment(tables, Mock(), Mock(shards=[]), (b"",))
        moment.cut = Cut(
            0, 0, Position("c", tuple(ShardPosition(shard, 1, clocks[shard]) for shard in (0, 1)))
        )
        moment._apply(Keys(0, 0, rows))
        [found] = moment._keys(clocks[1])
    assert [hold_in(*row[:2]).due_ms for row in found] == [clocks[1] + 500] * 8


def test_a_queue_with_gaps_is_restored(run, cluster, new, tmp_path):
    with Client(*cluster.endpoints) as kv:
        assert kv.queue("q").cancel(kv.queue("q").put_many(["a", "b", "c"])[1])
    assert run("backup", "create", str(tmp_path)).exit_code == 0
    done = run("backup", "restore", str(tmp_path), "--endpoints", new.endpoints[0])
    assert done.exit_code == 0
    with Client(*new.endpoints) as kv:
        queue = kv.queue("q")
        assert (queue.length(), [queue.take(wait=0).text for _ in "12"]) == (2, ["a", "c"])


def test_a_backup_has_the_schedules(run, cluster, new, tmp_path):
    with Client(*cluster.endpoints) as kv:
        kv.queue("q").schedule("new-year", "v", cron="0 0 1 1 *", timezone="UTC")
        [before] = kv.schedules()
    assert run("backup", "create", str(tmp_path)).exit_code == 0
    assert run("backup", "restore", str(tmp_path), "--endpoints", new.endpoints[0]).exit_code == 0
    with Client(*new.endpoints) as kv:
        assert [(each.name, each.next_slot) for each in kv.schedules()] == [("new-year", before.next_slot)]
