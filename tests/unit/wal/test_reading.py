"""Old entries are read back from the segments, also from kept ones, after a start, and beside damage."""

import contextlib
import errno
import os
from random import Random

import pytest
from msgspec.structs import replace

from kvstore.raft.messages import CONFIGURATION, Entry
from kvstore.wal import Entries, Truncate, Wal
from tests.support.sim_files import Crashed, SimFiles
from tests.support.wal_model import IDENTITY, SMALL, created, entries, entry, hard_state, key

PLENTY = 1 << 30
ONE = key(1)


class Log:
    """A log with a few shards, and the entries that they should have."""

    def __init__(self, shards=1, settings=SMALL, seed=0):
        self.files, self.settings = SimFiles(seed), settings
        self.open()
        self.wal.append([created(shard) for shard in range(1, shards + 1)])
        self.written = {key(shard): {} for shard in range(1, shards + 1)}

    def open(self):
        self.wal, recovered = Wal.open(self.files, "/wal", self.settings, IDENTITY)
        self.replicas = recovered.replicas
        return recovered

    def restart(self):
        self.wal.close()
        return self.open()

    def fill(self, count, term=1):
        """Each batch has a committed entry of each shard."""
        for _ in range(count):
            records = []
            for (shard, _), written in self.written.items():
                index = len(written) + 1
                records.append(entries(shard, index, term=term, payload=b"<%d of %d>" % (index, shard)))
                records.append(hard_state(shard, term, commit=index))
                written[index] = records[-2].entries[0]
            self.wal.append(records)

    def release(self, kept_from=1, kept_bytes_max=PLENTY):
        needed = {each: len(written) + 1 for each, written in self.written.items()}
        while self.wal.reclaim(needed, (), dict.fromkeys(needed, kept_from), kept_bytes_max):
            pass

    def read(self, first, each=ONE):
        """The entries from `first` on, up to one that cannot be read."""
        found, last = [], len(self.written[each])
        while first <= last and (more := self.wal.read({each: (first, last)})[each].entries):
            found += more
            first += len(more)
        return found

    def has_all_from(self, first, each=ONE):
        return self.read(first, each) == list(self.written[each].values())[first - 1 :]

    def names(self, prefix):
        return [name for name in self.files.list("/wal") if name.startswith(prefix)]

    def spoil(self, name, needle):
        file = self.files.open(f"/wal/{name}")
        file.write_at(self.files.read(f"/wal/{name}").index(needle), b"?")
        file.datasync()

    def spoil_entry(self, index, shard=1):
        needle = b"<%d of %d>" % (index, shard)
        names = self.names("wal-") + self.names("kept-")
        self.spoil(next(name for name in names if needle in self.files.read(f"/wal/{name}")), needle)


def test_released_entries_stay_readable_while_they_are_kept_and_nothing_is_copied():
    log, plain = Log(), Log()
    for each, kept_bytes_max in ((log, PLENTY), (plain, 0)):
        each.fill(40)
        each.release(kept_bytes_max=kept_bytes_max)
    assert log.has_all_from(1)
    assert log.wal.kept_bytes > 0 == plain.wal.kept_bytes
    assert (log.wal.segment_count, log.wal.bytes_written) == (
        plain.wal.segment_count,
        plain.wal.bytes_written,
    )
    log.release(kept_from=41)
    assert (log.wal.kept_bytes, log.names("kept-")) == (0, [])


def test_the_oldest_kept_segments_go_beyond_the_budget():
    log = Log()
    log.fill(60)
    log.release(kept_bytes_max=2 * SMALL.segment_bytes + 1)
    first = log.wal.first_stored(ONE)
    assert log.wal.kept_bytes == 2 * SMALL.segment_bytes
    assert first > 1
    assert log.has_all_from(first)
    assert log.wal.read({ONE: (1, 60)})[ONE] == ((), first - 1, "")


def test_a_start_finds_the_kept_entries_and_their_terms_without_reading_them():
    log = Log()
    log.fill(20)
    log.fill(20, term=3)
    log.release()
    log.spoil_entry(2)
    found = log.restart()
    runs = found.replicas[ONE].evicted
    assert not found.damage
    assert runs[0].first == 1
    assert {run.term for run in runs if run.last <= 20} == {1}
    assert {run.term for run in runs if run.last > 20} == {3}
    assert log.has_all_from(3)


def test_truncated_entries_are_never_read():
    log = Log()
    log.fill(3)
    log.wal.append([entries(1, 4, 3, payload=b"void")])
    log.wal.append([Truncate(*ONE, 3)])
    log.fill(30, term=2)
    log.release()
    assert log.has_all_from(1)
    log.restart()
    assert log.has_all_from(1)


def test_one_read_serves_all_shards_of_a_block():
    log = Log(shards=64, settings=replace(SMALL, segment_bytes=8 << 20))
    log.fill(250)
    wanted, count = dict.fromkeys(log.written, (1, 250)), 0
    while wanted:
        for each, found in log.wal.read(wanted).items():
            count += len(found.entries)
            wanted[each] = (found.entries[-1].index + 1, 250)
        wanted = {each: indexes for each, indexes in wanted.items() if indexes[0] <= 250}
    assert count == 64 * 250
    assert 1 << 20 < log.wal.bytes_read <= log.wal.bytes_written


def test_damage_ends_a_read_and_spares_the_other_shards():
    log = Log(shards=2)
    log.fill(30)
    log.release()
    log.spoil_entry(5)
    assert [each.index for each in log.read(1)] == [1, 2, 3, 4]
    lost = log.wal.read({ONE: (5, 30)})[ONE]
    assert (lost.entries, lost.lost_through) == ((), 5)
    assert lost.damage.startswith("segment ")
    assert log.has_all_from(6)
    assert log.has_all_from(1, key(2))


@pytest.mark.parametrize("fault", ["index damaged", "index missing", "segment missing"])
def test_a_bad_kept_segment_only_shortens_the_log_at_a_start(fault):
    log = Log()
    log.fill(60)
    log.release()
    index, segment = log.names("kept-")[4:6]
    if fault == "index damaged":
        log.spoil(index, b"\x91")
    else:
        log.files.remove(f"/wal/{index if fault == 'index missing' else segment}")
    found = log.restart().replicas[ONE]
    assert found.quarantined is None
    assert 1 < found.evicted[0].first == log.wal.first_stored(ONE) < 40
    assert log.has_all_from(found.evicted[0].first)
    log.release()
    assert min(log.names("kept-")) > segment


@pytest.mark.parametrize(("spoiled", "is_harmless"), [((5,), True), ((5, 6, 19), True), ((5, 20), False)])
def test_damage_in_a_live_segment_is_harmless_if_its_entries_are_released(spoiled, is_harmless):
    log = Log(settings=replace(SMALL, segment_bytes=1 << 20))
    log.fill(25)
    log.wal.reclaim({ONE: 20}, (), {ONE: 1}, PLENTY)
    log.fill(10)
    for index in spoiled:
        log.spoil_entry(index)
    found = log.restart()
    assert len(found.damage) == len(spoiled)
    assert (found.replicas[ONE].quarantined is None) == is_harmless
    if is_harmless:
        assert [each.index for each in found.replicas[ONE].entries] == [*range(20, 36)]
        assert log.wal.first_stored(ONE) == spoiled[-1] + 1
        assert log.has_all_from(spoiled[-1] + 1)


def test_a_start_loads_only_the_end_of_a_backlog_and_its_membership_changes():
    log = Log(settings=replace(SMALL, loaded_bytes_max=1000))
    log.fill(10)
    log.written[ONE][11] = change = Entry(11, 1, CONFIGURATION, b"members")
    log.wal.append([Entries(*ONE, (change,))])
    log.fill(200)
    uncommitted = tuple(entry(index, payload=bytes(300)) for index in range(212, 232))
    for each in uncommitted:
        log.wal.append([Entries(*ONE, (each,))])
    found = log.restart().replicas[ONE]
    assert (found.first, found.quarantined, found.evicted_changes) == (1, None, (change,))
    assert found.entries == [log.written[ONE][211], *uncommitted], "the newest committed entry has a clock"
    assert (found.evicted[0].first, found.evicted[-1].last) == (1, 210)
    assert log.has_all_from(1)


def test_a_read_follows_entries_that_are_moved_meanwhile():
    log = Log(shards=2)
    log.fill(1)
    del log.written[ONE]
    log.fill(60)
    opening = log.files.open

    def move_first(path):
        log.files.open = opening
        log.wal.reclaim({ONE: 1, key(2): 62})
        log.fill(30)
        return opening(path)

    log.files.open = move_first
    assert log.wal.read({ONE: (1, 1)})[ONE].entries == (entry(1, payload=b"<1 of 1>"),)


@pytest.mark.parametrize("steps", range(0, 60, 1))
def test_a_crash_while_segments_are_kept_and_dropped_leaves_a_sound_log(steps):
    log = Log(shards=2, seed=steps)
    log.fill(24)

    def crash(_step, _path):
        nonlocal steps
        steps -= 1
        if steps < 0:
            raise Crashed

    log.files.on_step = crash
    with contextlib.suppress(Crashed):
        log.release(kept_bytes_max=2 * SMALL.segment_bytes)
    log.files.on_step = None
    log.files.crash(Random(steps))
    assert not log.open().damage
    for each, found in log.replicas.items():
        assert found.quarantined is None
        assert log.has_all_from(found.evicted[0].first if found.evicted else found.first, each)
    log.release(kept_from=25)
    assert log.names("kept-") == []


def with_kept_segments():
    log = Log()
    log.fill(60)
    log.release()
    log.fill(1)
    return log


@pytest.mark.parametrize("code", [errno.EIO, errno.EUCLEAN, errno.EBADMSG, errno.EACCES, errno.ESTALE])
def test_an_unreadable_kept_segment_is_given_up_and_its_file_is_not_reused(code):
    log = with_kept_segments()
    log.wal.drop_spare()
    log.files.refuse("kept-", code)
    lost = log.wal.read({ONE: (1, 60)})[ONE]
    assert (lost.entries, bool(lost.damage)) == ((), True)
    log.files.admit()
    kept_bytes, byte_count = log.wal.kept_bytes, log.wal.byte_count
    log.release(kept_bytes_max=kept_bytes - 1)
    assert byte_count - log.wal.byte_count == kept_bytes - log.wal.kept_bytes > 0, "it is the spare"


@pytest.mark.parametrize(("name", "first", "code"), [("kept-", 1, errno.EMFILE), ("wal-", 61, errno.EACCES)])
def test_a_shortage_loses_no_entries_and_an_obstacle_none_of_a_live_segment(name, first, code):
    log = with_kept_segments()
    log.files.refuse(name, code)
    with pytest.raises(OSError, match=os.strerror(code)):
        log.read(first)
    log.files.admit()
    assert log.has_all_from(1)


def test_a_live_segment_that_the_file_system_calls_damaged_is_lost():
    log = with_kept_segments()
    log.files.refuse("wal-", errno.EUCLEAN)
    assert log.wal.read({ONE: (61, 61)})[ONE].lost_through == 61


def test_a_start_on_a_full_disk_deletes_only_as_many_kept_segments_as_it_must():
    log = with_kept_segments()
    log.settings = replace(SMALL, start_free_bytes=2 * SMALL.segment_bytes)
    kept_bytes, log.files.capacity_bytes = log.wal.kept_bytes, PLENTY
    log.files.capacity_bytes -= log.files.free_bytes("/wal")
    assert not log.restart().damage
    assert log.files.free_bytes("/wal") >= 2 * SMALL.segment_bytes
    assert log.wal.kept_bytes == kept_bytes - 2 * SMALL.segment_bytes
    assert log.has_all_from(log.wal.first_stored(ONE))
