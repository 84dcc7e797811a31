"""Repairs that an operator makes on the data directory of a stopped node, without any leader.

A replica that seems damaged is *quarantined*: kept on disk but out of service. `lift` ends a mistaken
quarantine. That is safe only if the replica has lost nothing that it acknowledged and has not been replaced,
as if the node had merely been switched off
(`docs/decisions/0010-a-mistaken-quarantine-is-lifted-offline.md`).

`give_up` declares a missing log or missing tablets (the replicas' databases) permanently lost. A node refuses
to start without them, because their disk may just be unmounted. Once the replicas are quarantined, the node
starts and they can be rebuilt.
"""

import re
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple

from kvstore import phrases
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
from kvstore.node.repair.doubts import forget_doubts_if_outdated
from kvstore.raft import NO_SNAPSHOT, Core, RaftSettings
from kvstore.store import Engines, read_snapshot_meta
from kvstore.types import ReplicaId, replica_id
from kvstore.wal import Key, Quarantined, Recovered, RecoveredReplica, Wal, WalSettings
from kvstore.wal.recovery import recover

_NOT_OPENED: Final = phrases.pattern_of(phrases.TABLET_UNOPENED)
_NOT_THERE: Final = phrases.pattern_of(phrases.TABLET_GONE, phrases.ENTRIES_MISSING, phrases.TABLET_TOO_OLD)
"""Quarantine reasons that an unmounted disk can cause, as opposed to real damage."""
_INCOMPLETE: Final = re.compile(rf"{phrases.INCOMPLETE}|\.(sst|ldb): No such file")
"""Matches the quarantine reasons of a tablet whose files were copied only in part."""


class Examination(NamedTuple):
    """The result of examining one quarantined replica."""

    key: Key
    replica: ReplicaId
    reason: str
    """Why the replica was quarantined."""
    first: int
    last: int
    """The index of the replica's last entry in the log. `first` is the index of its first."""
    applied: int | None
    """The applied index of the replica's tablet, or None if the tablet was not read."""
    objection: str | None
    """Why the quarantine must stay, or None if log and tablet are intact."""


@contextmanager
def stopped_node(files: Files, data: str) -> Iterator[DataDirectory]:
    """Lock and yield the data directory of a stopped node.

    Raises: DirectoryRefused, DiskFailed, Corrupt."""
    with explaining_disk_errors(data):
        file = join(data, FILE)
        if not files.exists(file):
            raise DirectoryRefused(f"{data} is not a node's data directory: it has no file {FILE!r}")
        known = decode_identity(files.read(file), file)
        directory = DataDirectory.open(files, data, known.cluster, known.node)
        try:
            yield directory
        finally:
            directory.release()


# ---- lifting a quarantine --------------------------------------------------------------------


def examine(files: Files, engines: Engines, directory: DataDirectory) -> list[Examination]:
    """Check for each quarantined replica whether its log and tablet are intact. Changes nothing.

    Raises: Fatal, if a file cannot be read."""
    recovered = read_log(files, directory)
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
        assert name is not None, "a replica whose log is intact has a creation record"
        path = join(directory.path, "tablets", name)
        tablet = read_snapshot_meta(engines, path) if engines.verify(path) else NO_SNAPSHOT
        result = result._replace(applied=tablet.index)
        check_fit(tablet.index, replica)
        Core(me, RaftSettings(), restored(replica, tablet), lambda low, high: low)
    except Corrupt as error:
        return result._replace(objection=str(error))
    return result


def _check_log(recovered: Recovered, key: Key) -> None:
    """Raise Corrupt if the replica may have lost data or may have been replaced."""
    replica = recovered.replicas[key]
    if any(shard == key[0] and incarnation > key[1] for shard, incarnation in recovered.replicas):
        raise Corrupt("a later incarnation has taken its place")
    if replica.damage is not None:
        raise Corrupt(f"its log is damaged: {replica.damage}")
    if recovered.has_lost_track:
        raise Corrupt("damage to the log may have erased every trace of a successor")
    if not _may_be_mistaken(replica.quarantined or ""):
        raise Corrupt("it was taken out for damage, and the loss may not be visible")
    if replica.hard_state.commit >= replica.first + len(replica.entries):
        raise Corrupt(f"its log ends before {replica.hard_state.commit}, which it knew as committed")


def _may_be_mistaken(reason: str) -> bool:
    if _NOT_OPENED.match(reason):
        return obstacle_in(reason) is not None or _INCOMPLETE.search(reason) is not None
    return _NOT_THERE.fullmatch(reason) is not None


def lift(files: Files, directory: DataDirectory, examinations: Collection[Examination]) -> None:
    """Lift the quarantine of replicas that `examine` found intact. The directory must have stayed locked
    since `examine`."""
    assert all(result.objection is None for result in examinations), "only intact replicas are lifted"
    keys = [result.key for result in examinations]
    wal, _ = _open_log(files, directory)
    wal.forget_marks(keys)
    wal.close()
    again = read_log(files, directory).replicas
    assert all(again[key].quarantined is None for key in keys), "a quarantine record is left"


# ---- declaring data lost ---------------------------------------------------------------------


def lacks_log(files: Files, directory: DataDirectory) -> bool:
    """Whether a member's whole log is missing. `missing` can then name only the replicas with which the node
    was founded, and a node that joined later has none."""
    return directory.identity.is_member and read_log(files, directory).is_new


def missing(files: Files, engines: Engines, directory: DataDirectory) -> dict[Key, str]:
    """Return the replicas whose log or tablet is missing, each with a description of what is missing."""
    recovered = read_log(files, directory)
    identity = directory.identity
    if recovered.is_new and identity.accepted is not None and identity.is_member:
        tablets = Tablets(files, directory.path, identity.node, engines)
        planned = tablets.planned(identity.accepted.plan, recovered)
        return {(each.shard, each.incarnation): "its log is lost" for each in planned}
    return {
        key: phrases.TABLET_GONE.format(directory_of(replica))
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
    """Permanently quarantine the replicas that `missing` returned."""
    wal, recovered = _open_log(files, directory)
    if recovered.is_new:
        wal.lose_track()
    wal.append([Quarantined(*key, why) for key, why in lost.items()])
    wal.close()


# ---- the log -----------------------------------------------------------------------------------------


def read_log(files: Files, directory: DataDirectory) -> Recovered:
    recovered, *_ = recover(files, join(directory.path, "wal"), directory.identity.directory)
    return recovered


def _open_log(files: Files, directory: DataDirectory) -> tuple[Wal, Recovered]:
    """Open the log with the segment size found on disk, because the node's configuration is unknown here."""
    path = join(directory.path, "wal")
    names = files.list(path) if files.exists(path) else []
    lengths = [files.byte_count(join(path, name)) for name in names if name.startswith("wal-")]
    settings = WalSettings(segment_bytes=min(lengths)) if lengths else WalSettings()
    check = partial(forget_doubts_if_outdated, files, directory.path)
    return Wal.open(files, path, settings, directory.identity.directory, check)
