"""Runs the archiver of `kvctl backup follow` on a scripted cluster, whose state at every cut is known.

Cut number N is at second N. Its change sets `n` and `kN`, and deletes the key of three cuts before.
"""

import threading
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from kvstore.backup.archive import following, replay, retention
from kvstore.backup.archive.catalog import Catalog
from kvstore.backup.archive.following import Archiver, Options
from kvstore.backup.full.sources import no_progress
from kvstore.backup_format.changes import Cut, Keys, Position, Records, ShardPosition, StreamLost
from kvstore.backup_format.manifest import LEASES, RECORDS, BackupFile, Manifest, ShardFile
from kvstore.cli.progress import show
from tests.support.status import CLUSTER

EPOCH_MS = 1_700_000_000_000


def state_at(number):
    return {b"n": b"%d" % number} | {b"k%d" % n: b"v" for n in range(max(1, number - 2), number + 1)}


def restored(directory, time_ms=None, warn=lambda text: None):
    """Returns the number of the cut that is taken, after checking all of its keys."""
    with replay.opened(directory, time_ms, lambda event: warn(event.text)) as moment:
        blocks = moment.rows_of(moment.manifest.shards[0], no_progress)
        rows = sorted((row[0], row[1]) for rows in blocks for row in rows)
        number = moment.cut.position.shards[0].revision
    assert rows == sorted(state_at(number).items())
    return number


def all_restored(directory):
    times = (
        time for span in Catalog(directory).spans for time in range(span.first_ms, span.last_ms + 1, 1000)
    )
    return [restored(directory, time) for time in times]


class _End(Exception):
    pass


class Script:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.id = "c1"
        self.now = self.oldest = self.confirmed = 0
        """Cuts: the present one, the first that a stream can begin at, and the last that is durable."""
        self.time_ms = lambda number: EPOCH_MS + 1000 * number
        self.fulls_at = set()
        self.restorable = []
        """The cuts that were reported as restorable."""
        self.created = "2023-11-14T22:13:20+00:00"
        script, start_full, on_cut = self, Archiver._start_full, Archiver._on_cut

        def start_and_wait(archiver, first):
            start_full(archiver, first)
            archiver._full._thread.join()

        def end_every_third_file(archiver, cut, writer):
            archiver._file_began_at -= 1e6 * (script.now % 3 == 0)
            on_cut(archiver, cut, writer)

        def is_full_due(archiver):
            return script.now in script.fulls_at or archiver._last_full is None

        monkeypatch.setattr(following, "ChangeStream", lambda _, name, position, say: _Stream(self, position))
        monkeypatch.setattr(following, "Copier", lambda *_, **__: _Copier(self))
        monkeypatch.setattr(following, "ms_of", lambda now: self.time_ms(self.now))
        monkeypatch.setattr(retention, "GRACE_S", 0)
        verify = retention.Retention._verify
        monkeypatch.setattr(
            retention.Retention, "_verify", lambda own, full, waits: verify(own, full, waits=True)
        )
        monkeypatch.setattr(following, "AGAIN_S", 0)
        monkeypatch.setattr(Archiver, "_start_full", start_and_wait)
        monkeypatch.setattr(Archiver, "_on_cut", end_every_third_file)
        monkeypatch.setattr(Archiver, "_is_full_due", is_full_due)
        for sync in ("os.fsync", "os.fdatasync"):
            monkeypatch.setattr(sync, lambda descriptor: None)

    def follow(self, directory: Path, until: int, keep: int = 9) -> None:
        self.until = until
        directory.mkdir(exist_ok=True)

        def cluster(*_):
            return CLUSTER | {"id": self.id, "name": "shop"}

        driver = SimpleNamespace(call=cluster, close=lambda: None)
        with suppress(_End):
            Archiver(directory, Options(None, keep, 3600, 3600, None), lambda: driver, show).run()


class _Stream:
    def __init__(self, script, position):
        self.script, self.at = script, position.shards[0].revision
        self.stopped, self.falls_silent = threading.Event(), False

    def stop(self):
        self.stopped.set()

    def __enter__(self):
        if self.at < self.script.oldest:
            raise StreamLost("shard 0 has compacted them")
        return self

    def __exit__(self, *_):
        pass

    def __iter__(self):
        script, time_ms = self.script, 0
        yield Records([])
        while script.now < script.until:
            script.now += 1
            for number in range(self.at + 1, script.now + 1):
                rows = [[key, state_at(number)[key], None, None, None] for key in (b"n", b"k%d" % number)]
                yield Keys(0, 0, [*rows, [b"k%d" % (number - 3), None]])
            self.at, time_ms = script.now, max(time_ms + 1, script.time_ms(script.now))
            yield Cut(time_ms, time_ms, Position(script.id, (ShardPosition(0, self.at, 0),), b"digest"))
            if self.stopped.wait(None if self.falls_silent else 0):
                return
        yield Keys(0, 0, [[b"of no cut", b"v", None, None, None]])
        raise _End

    def confirm(self, cut, is_restorable):
        self.script.restorable += [self.at] * is_restorable
        self.script.confirmed = cut.position.shards[0].revision


class _Copier:
    def __init__(self, script):
        self.script, self.cluster = script, SimpleNamespace(id=script.id)

    def begin(self):
        shard = ShardFile("shard-0", shard=0, revision=self.script.now, clock_ms=0)
        created = self.script.created
        return Manifest(
            1, "0.4.0", "shop", self.script.id, created, BackupFile(LEASES), BackupFile(RECORDS), [shard]
        )

    def copy(self, unfinished, open_part):
        def written(part, rows):
            file = open_part(part)
            if not file.is_finished:
                file.restart()
                if rows:
                    file.add(rows)
                file.finish()
            file.close()
            return part.with_sum(file.sum)

        [shard] = unfinished.shards
        rows = [[key, value, None, None, None] for key, value in sorted(state_at(shard.revision).items())]
        leases, records = written(unfinished.leases, []), written(unfinished.records, [])
        return replace(unfinished, leases=leases, records=records, shards=[written(shard, rows)])
