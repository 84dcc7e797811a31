"""Opens and creates tablets. A tablet is the database of one replica, in a directory of its own.

    DIR/identity     which node and cluster the directory belongs to (`boot/identity.py`)
    DIR/wal/         the log (`kvstore.wal`)
    DIR/tablets/     one directory per replica
    DIR/snapshots/   checkpoints being sent or scrubbed; emptied at each start
    DIR/aside/       replicas that were wrong, or superseded by a recovery (`repair/aside.py`)

The log decides which directory is a replica's tablet: the one in its newest `snapshot-installed` record, or
else in its `shard-created` record. A crash between creating a directory and writing its record leaves debris,
which this module removes (pitfall 36 in docs/pitfalls.md). A replica's *incarnation* is a number that
distinguishes it from earlier replicas of the same shard.
"""

import errno
import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from kvstore import phrases
from kvstore.errors import Corrupt, DiskFailed, DiskFull, Fatal
from kvstore.files import FOUND_BY_FSCK, REMEDIES, Files, explained, join
from kvstore.node.boot.identity import DirectoryRefused
from kvstore.raft import Core, RaftSettings, Restored
from kvstore.raft.messages import Configuration, SnapshotMeta
from kvstore.store.engine.interface import Engine, Engines, kinds_of
from kvstore.store.format import keys
from kvstore.store.format.records import Meta
from kvstore.store.machine import Machine, read_snapshot_meta
from kvstore.types import (
    META_SHARD,
    Incarnation,
    NodeId,
    ReplicaId,
    ShardId,
    incarnation_of,
    node_of,
    replica_id,
)
from kvstore.wal import Key, Recovered, RecoveredReplica, ShardCreated
from kvstore.wire.boot_messages import ShardPlan

log = logging.getLogger(__name__)


@contextmanager
def explaining_disk_errors(data: str) -> Iterator[None]:
    """Turn errors in accessing the data directory into a one-line message with a remedy.

    Raises: DiskFailed, in place of OSError or DiskFull."""
    try:
        yield
    except (FileExistsError, NotADirectoryError) as error:
        found = f"{error.filename} is a file, expected a directory"
        raise DiskFailed(f"data directory {data} cannot be used: {found}") from error
    except OSError as error:
        raise DiskFailed(f"data directory {data} cannot be used: {explained(error)}") from error
    except DiskFull as error:
        needed = f", {error.fields['needed_bytes'] >> 20} MiB are needed" if error.fields else ""
        raise DiskFailed(f"data directory {data} cannot be used: {error}{needed}: make room") from error


class OpenedReplica(NamedTuple):
    """A replica that has been opened and is ready to be hosted."""

    shard: ShardId
    me: ReplicaId
    core: Core
    machine: Machine
    directory: str
    is_copy: bool
    """The tablet was not built from the log alone."""


class Tablets:
    def __init__(self, files: Files, data: str, me: NodeId, engines: Engines) -> None:
        self._files = files
        self._data = data
        self._me = me
        self._engines = engines
        self.tablets = join(data, "tablets")
        self.snapshots = join(data, "snapshots")
        self._unexplained: dict[str, Key] = {}
        """The tablet directories that the log does not account for. They were kept at start-up only because
        the log may have lost the records of their replicas."""

    def check(self, recovered: Recovered, *, is_member: bool) -> None:
        """Refuse to start if files are unmounted, inaccessible or from another storage engine. They would
        otherwise be mistaken for lost data. Changes nothing.

        Raises: OSError, DiskFailed, DirectoryRefused."""
        if is_member and recovered.is_new:
            raise DiskFailed(
                f"{join(self._data, 'wal')} holds no log, but this node is a member of its cluster: mount "
                f"the disk that has it, or, if it is gone for good, run `kvctl quarantine lost {self._data}`"
            )
        living = [each for each in recovered.replicas.values() if not each.destroyed and not each.quarantined]
        present = [each for each in living if self._is_present(each)]
        if not present and any(map(needs_tablet, living)):
            raise DiskFailed(
                f"{self.tablets} holds none of the tablets that the log names: mount the disk that has them, "
                f"or, if they are gone for good, run `kvctl quarantine lost {self._data}`"
            )
        for replica in present:
            path = self.path(directory_of(replica) or "")
            self._files.check_access(path)
            check_kind(self._files, path, self._engines.kind)

    def open_engine(self, path: str) -> Engine:
        """Open the tablet at `path`, or create an empty one.

        Raises: as `Engines.open`; DirectoryRefused, if a different storage engine wrote the tablet."""
        check_kind(self._files, path, self._engines.kind)
        return self._engines.open(path)

    def open_read_only(self, path: str) -> Engine:
        check_kind(self._files, path, self._engines.kind)
        return self._engines.open_read_only(path)

    def _is_present(self, replica: RecoveredReplica) -> bool:
        directory = directory_of(replica)
        return directory is not None and self._files.exists(self.path(directory))

    def prepare(self) -> None:
        """Create the directories, and remove checkpoints left from before the restart."""
        self._files.remove_tree(self.snapshots)
        self._files.mkdirs(self.tablets)
        self._files.mkdirs(self.snapshots)

    def path(self, directory: str) -> str:
        return join(self.tablets, directory)

    def fresh_name(self, shard: ShardId, incarnation: Incarnation) -> str:
        """Return a directory name that was never used, so that a new tablet cannot mix with an old one."""
        return f"{shard}-{incarnation}-{self._files.entropy(6).hex()}"

    def planned(self, plan: Iterable[ShardPlan], recovered: Recovered) -> list[ShardCreated]:
        """Return creation records for the founding plan's replicas on this node that the log still lacks."""
        records = []
        for shard_plan in plan:
            for voter in shard_plan.voters:
                key = (shard_plan.shard, incarnation_of(voter))
                if node_of(voter) == self._me and not _is_known(key, recovered):
                    name = self.fresh_name(*key)
                    configuration = Configuration(voters=tuple(sorted(shard_plan.voters)))
                    records.append(ShardCreated(*key, name, configuration))
        return records

    def remove_debris(self, recovered: Recovered, missing: Iterable[Key]) -> None:
        """Remove the directories that no replica needs. All directories of a damaged replica are kept, even
        those that the log does not mention, because they may be a shard's last copy. `missing` lists replicas
        that should be on this node but do not appear in the log."""
        named = {directory_of(replica) for replica in recovered.replicas.values() if not replica.destroyed}
        lost = set(missing)
        try:
            for name in self._files.list(self.tablets):
                if name in named or name == FOUND_BY_FSCK:
                    continue
                key = _key_of(name)
                if _is_debris(key, recovered, lost):
                    log.info("removing debris tablet=%s", name)
                    self._files.remove_tree(self.path(name))
                elif key is not None and key not in recovered.replicas:
                    self._unexplained[name] = key
        except OSError as error:
            log.warning("debris could not be removed: %s", explained(error))

    def unexplained(self, key: Key) -> list[str]:
        """Return the directories in `_unexplained` that can be deleted once the creation of the replica `key`
        is logged."""
        return [name for name, (shard, at) in self._unexplained.items() if shard == key[0] and at <= key[1]]

    def untracked(self, recovered: Recovered) -> list[Key]:
        """Return the replicas that have a tablet with content, although the log does not mention them. The
        unfinished halves of a split are not included."""
        found = ((_key_of(name), self.path(name)) for name in self._files.list(self.tablets))
        return sorted(
            {
                key
                for key, path in found
                if key and key[1] and not _is_known(key, recovered) and self._is_used(path)
            }
        )

    def _is_used(self, path: str) -> bool:
        try:
            return read_snapshot_meta(self._engines, path).index > 0
        except Fatal:
            return False

    def names_of(self, key: Key) -> list[str]:
        return [name for name in self._files.list(self.tablets) if _key_of(name) == key]

    def remove_all_of(self, key: Key) -> None:
        """Remove every directory that a destroyed replica ever had."""
        for name in self.names_of(key):
            self._files.remove_tree(self.path(name))

    def sync_names(self) -> None:
        """Make the directories of new tablets durable."""
        self._files.sync_dir(self.tablets)

    def discard(self, directory: str) -> None:
        self._files.remove_tree(self.path(directory))

    def open(
        self,
        key: tuple[ShardId, Incarnation],
        replica: RecoveredReplica,
        settings: RaftSettings,
        rng: Callable[[int, int], int],
        make_machine: Callable[[Engine], Machine],
        observe: Callable[[ShardId], Callable[[str, dict[str, object]], None] | None],
        engine: Engine | None = None,
    ) -> OpenedReplica:
        """Open a replica that is neither destroyed nor quarantined. `engine` is its tablet, if that is open
        already.

        Raises:
            Corrupt: the tablet contradicts itself or the log; the replica must be quarantined.
            Fatal: opening failed for another reason, which does not imply damage."""
        shard, incarnation = key
        directory = directory_of(replica)
        if replica.created is None or directory is None:
            raise Corrupt(f"the log holds entries of shard {shard} but not how it was created")
        if needs_tablet(replica) and not self._is_present(replica):
            raise Corrupt(phrases.TABLET_GONE.format(directory))
        if engine is None:
            # Check the tablet before opening it for writing: if it has lost its newest state, the engine
            # would delete the files that belong to that state.
            with _opening(directory):
                applied = self._stored_index(self.path(directory))
            check_fit(applied, replica)
        with _opening(directory):
            machine = make_machine(engine or self.open_engine(self.path(directory)))
        self._check_or_bootstrap(machine, replica)
        me = replica_id(self._me, incarnation)
        core = Core(me, settings, restored(replica, machine.snapshot_meta()), rng, observe(shard))
        voters = core.configuration.voters
        if me in voters:
            # Stagger the first campaigns by shard number, so that the initial leaders are spread evenly.
            core.order_first_campaign((voters.index(me) - shard) % len(voters))
        return OpenedReplica(shard, me, core, machine, directory, replica.installed is not None)

    def _stored_index(self, path: str) -> int:
        """Return the applied index of a closed tablet, or 0 if it was never flushed."""
        check_kind(self._files, path, self._engines.kind)
        # If the engine's marker file is missing, the tablet is either new or incomplete. `verify` tells
        # which.
        if not kinds_of(self._files, path) and not self._engines.verify(path):
            return 0
        (meta,) = self._engines.read(path, [keys.META])
        return 0 if meta is None else Meta.unpack(meta).applied

    @staticmethod
    def _check_or_bootstrap(machine: Machine, replica: RecoveredReplica) -> None:
        assert replica.created is not None
        check_fit(machine.applied, replica)
        if machine.is_empty:
            machine.bootstrap(replica.created.configuration)


@contextmanager
def _opening(directory: str) -> Iterator[None]:
    try:
        yield
    except Corrupt as error:
        raise Corrupt(phrases.TABLET_UNOPENED.format(directory) + str(error)) from error
    except DiskFull as error:
        raise DiskFailed(f"{error}: {REMEDIES[errno.ENOSPC]}") from error


def check_fit(applied: int, replica: RecoveredReplica) -> None:
    """Check that the log and a tablet at index `applied` together hold the replica's entire history.

    Raises: Corrupt."""
    entries, installed = replica.entries, replica.installed
    if installed is not None and applied < installed.meta.index:
        raise Corrupt(phrases.TABLET_TOO_OLD.format(applied, installed.meta.index))
    first = replica.first if replica.evicted else replica.first_loaded
    if first > applied + 1:
        raise Corrupt(phrases.ENTRIES_MISSING.format(applied + 1, first - 1))
    last = entries[-1].index if entries else max(first - 1, installed.meta.index if installed else 0)
    if last < applied:
        raise Corrupt(f"log ends at {last}, the tablet is at {applied}")


def restored(replica: RecoveredReplica, tablet: SnapshotMeta) -> Restored:
    """Return Raft's initial state, built from the recovered log and the tablet's metadata."""
    return Restored(
        hard_state=replica.hard_state,
        entries=tuple(replica.entries),
        snapshot=tablet,
        applied=tablet.index,
        configuration=tablet.configuration,
        evicted=replica.evicted,
        evicted_changes=replica.evicted_changes,
    )


def needs_tablet(replica: RecoveredReplica) -> bool:
    """Whether the log alone is insufficient to rebuild the replica's state."""
    return replica.installed is not None or replica.first > 1


def is_unused(replica: RecoveredReplica) -> bool:
    """Whether the log holds only the replica's creation record."""
    return replica == RecoveredReplica(created=replica.created)


def directory_of(replica: RecoveredReplica) -> str | None:
    if replica.installed is not None:
        return replica.installed.directory
    return None if replica.created is None else replica.created.directory


def is_of_meta_shard(engine: Engine) -> bool:
    key = _key_of(engine.directory.rpartition("/")[2])
    return key is not None and key[0] == META_SHARD


def _key_of(directory: str) -> Key | None:
    """Parse the shard and incarnation from a name that `fresh_name` returned. None for other names."""
    parts = directory.split("-")
    if len(parts) != 3 or not (parts[0].isdecimal() and parts[1].isdecimal()):
        return None
    return ShardId(int(parts[0])), Incarnation(int(parts[1]))


def _is_known(key: Key, recovered: Recovered) -> bool:
    """Whether the log has this replica or a later incarnation, which proves that this one was replaced."""
    return any(shard == key[0] and incarnation >= key[1] for shard, incarnation in recovered.replicas)


def _is_debris(key: Key | None, recovered: Recovered, missing: set[Key]) -> bool:
    """Return whether a tablet directory that the log does not mention can be removed. `key` is the replica
    that the directory's name refers to, or None if the name has another form."""
    if key is None or not key[1]:
        return True
    replica = recovered.replicas.get(key)
    if replica is not None:
        return replica.destroyed or replica.quarantined is None
    # The log lacks the replica. Keep the directory if log damage or loss could explain that.
    is_trackless = recovered.has_lost_track or recovered.is_new or key in missing
    return _is_known(key, recovered) or not is_trackless


def check_kind(files: Files, path: str, mine: str) -> None:
    """Refuse a tablet or snapshot that another storage engine wrote. To our engine it would look empty."""
    kinds = kinds_of(files, path)
    if kinds and mine not in kinds:
        raise DirectoryRefused(
            f"storage.engine: expected {kinds.pop()}, which has written {path}, found {mine}"
        )
