"""What an operator may decide about the replicas of a stopped node, without any leader.

`lift`: a quarantine was a mistake. A replica may come back if it is as if the node had only been switched off
since the mark was written: all that the replica ever promised is there, and no successor has taken its place
(`docs/decisions/0010-a-mistaken-quarantine-is-lifted-offline.md`).

`give_up`: a log or tablets that are not there are gone for good. A node does not start without them, because
their disk may only not be mounted; this makes them damage, which a rebuild mends.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from kvstore.errors import Corrupt
from kvstore.files import Files, join, obstacle_in
from kvstore.node.boot.identity import FILE, DataDirectory, DirectoryRefused, decode_identity
from kvstore.node.disk.tablets import (
    Tablets,
    check_fit,
    directory_of,
    explaining_disk_errors,
    needs_tablet,
    restored,
)
from kvstore.raft import NO_SNAPSHOT, Core, RaftSettings
from kvstore.store import Engines, read_snapshot_meta
from kvstore.types import ReplicaId, replica_id
from kvstore.wal import Key, Quarantined, Recovered, RecoveredReplica, Wal, WalSettings
from kvstore.wal.recovery import recover

_NOT_OPENED: Final = re.compile(r"tablet \S+ does not open: ")
_NOT_THERE: Final = re.compile(
    r"tablet \S+ is gone|entries \d+\.\.\d+ are missing"
    r"|tablet is at \d+, below the snapshot at \d+ it came from"
)
"""Reasons that a disk can give which was not mounted. All others tell of damage, or of a successor."""


class Examination(NamedTuple):
    """A quarantined replica, and whether it is whole."""

    key: Key
    replica: ReplicaId
    reason: str
    """Why it was taken out."""
    first: int
    last: int
    """The entries that the log has of it."""
    applied: int | None
    """Where its tablet stands; None: there is none that can be read."""
    objection: str | None
    """Why it must stay out; None: log and tablet are whole."""


@contextmanager
def stopped_node(files: Files, data: str) -> Iterator[DataDirectory]:
    """Hold the data directory of a node that does not run.

    Raises: DirectoryRefused, DiskFailed, Corrupt.
    """
    with explaining_disk_errors(data):
        file = join(data, FILE)
        if not files.exists(file):
            raise DirectoryRefused(f"{data} is no data directory of a node: it has no file {FILE!r}")
        known = decode_identity(files.read(file), file)
        directory = DataDirectory.open(files, data, known.cluster, known.node)
        try:
            yield directory
        finally:
            directory.release()


# ---- a quarantine that was a mistake -----------------------------------------------------------------


def examine(files: Files, engines: Engines, directory: DataDirectory) -> list[Examination]:
    """Look at every quarantined replica, and read all of those that may come back. Changes nothing.

    Raises: Fatal, if something can not be read.
    """
    recovered = _read_log(files, directory)
    return [
        _examine(files, engines, directory, recovered, key)
        for key, replica in sorted(recovered.replicas.items())
        if replica.quarantined is not None
    ]


def _examine(
    files: Files, engines: Engines, directory: DataDirectory, recovered: Recovered, key: Key
) -> Examination:
    replica = recovered.replicas[key]
    assert replica.quarantined is not None
    me = replica_id(directory.identity.node, key[1])
    last = replica.first + len(replica.entries) - 1
    result = Examination(key, me, replica.quarantined, replica.first, last, None, None)
    try:
        _check_log(recovered, key)
        name = directory_of(replica)
        assert name is not None, "a replica whose log is whole has its creation"
        path = join(directory.path, "tablets", name)
        tablet = read_snapshot_meta(engines, path) if engines.verify(path) else NO_SNAPSHOT
        result = result._replace(applied=tablet.index)
        check_fit(tablet.index, replica)
        Core(me, RaftSettings(), restored(replica, tablet), lambda low, high: low)
    except Corrupt as error:
        return result._replace(objection=str(error))
    return result


def _check_log(recovered: Recovered, key: Key) -> None:
    """Raises: Corrupt, if the replica may have lost anything, or may have a successor."""
    replica = recovered.replicas[key]
    if any(shard == key[0] and incarnation > key[1] for shard, incarnation in recovered.replicas):
        raise Corrupt("a later incarnation has taken its place")
    if replica.damage is not None:
        raise Corrupt(f"its log is damaged: {replica.damage}")
    if recovered.has_lost_track:
        raise Corrupt("damage to the log may have taken every trace of a successor")
    if not _may_be_mistaken(replica.quarantined or ""):
        raise Corrupt("it was taken out for damage, and what that took may not show any more")
    if replica.hard_state.commit >= replica.first + len(replica.entries):
        raise Corrupt(f"its log ends before {replica.hard_state.commit}, which it knew as committed")


def _may_be_mistaken(reason: str) -> bool:
    if _NOT_OPENED.match(reason):
        return obstacle_in(reason) is not None
    return _NOT_THERE.fullmatch(reason) is not None


def lift(files: Files, directory: DataDirectory, examinations: Collection[Examination]) -> None:
    """Take back the quarantine of replicas that `examine` has found whole, in this hold of the directory."""
    assert all(result.objection is None for result in examinations), "only what is whole comes back"
    keys = [result.key for result in examinations]
    wal, _ = _open_log(files, directory)
    wal.forget_marks(keys)
    wal.close()
    again = _read_log(files, directory).replicas
    assert all(again[key].quarantined is None for key in keys), "a mark is left"


# ---- what is gone for good ---------------------------------------------------------------------------


def missing(files: Files, engines: Engines, directory: DataDirectory) -> dict[Key, str]:
    """Replicas that should be here and whose log or tablet is not, with what is missing."""
    recovered = _read_log(files, directory)
    identity = directory.identity
    if recovered.is_new and identity.accepted is not None and identity.is_member:
        tablets = Tablets(files, directory.path, identity.node, engines)
        planned = tablets.planned(identity.accepted.plan, recovered)
        return {(each.shard, each.incarnation): "its log is lost" for each in planned}
    return {
        key: f"tablet {directory_of(replica)} is gone"
        for key, replica in sorted(recovered.replicas.items())
        if _lacks_tablet(files, directory, replica)
    }


def _lacks_tablet(files: Files, directory: DataDirectory, replica: RecoveredReplica) -> bool:
    name = directory_of(replica)
    return (
        not replica.destroyed
        and replica.quarantined is None
        and name is not None
        and needs_tablet(replica)
        and not files.exists(join(directory.path, "tablets", name))
    )


def give_up(files: Files, directory: DataDirectory, lost: dict[Key, str]) -> None:
    """Quarantine replicas that `missing` has named, for good."""
    wal, recovered = _open_log(files, directory)
    if recovered.is_new:
        wal.lose_track()
    wal.append([Quarantined(*key, why) for key, why in lost.items()])
    wal.close()


# ---- the log -----------------------------------------------------------------------------------------


def _read_log(files: Files, directory: DataDirectory) -> Recovered:
    recovered, *_ = recover(files, join(directory.path, "wal"), directory.identity.directory)
    return recovered


def _open_log(files: Files, directory: DataDirectory) -> tuple[Wal, Recovered]:
    """Its segments stay as long as they are: what the node is configured for is not known here."""
    path = join(directory.path, "wal")
    names = files.list(path) if files.exists(path) else []
    lengths = [files.byte_count(join(path, name)) for name in names if name.startswith("wal-")]
    settings = WalSettings(segment_bytes=min(lengths)) if lengths else WalSettings()
    return Wal.open(files, path, settings, directory.identity.directory)
