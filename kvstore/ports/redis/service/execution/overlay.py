"""The data on which commands run: a snapshot of the replica, with the commands' uncommitted writes on top.

The revision of each key that is read is recorded. These *guards* go into the log entry, which takes effect
only if those keys are still unchanged. A *mark* is a savepoint: a position in the undo log.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from kvstore.node.replication.replica import Replica
from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.engine.audience import Audience, is_denied
from kvstore.ports.redis.engine.database import SLICE_WORK_MAX
from kvstore.ports.redis.engine.native import CROSS_SLOT
from kvstore.ports.redis.engine.outcomes import PAUSE, Work
from kvstore.ports.redis.engine.records import Row
from kvstore.ports.redis.engine.replies import CommandError
from kvstore.ports.redis.service import messages
from kvstore.ports.redis.service.census import Census
from kvstore.ports.redis.service.execution.snapshot import Snapshot, has_attributes, revision_of
from kvstore.ports.redis.service.wire import NATIVE_DB, NotRun, Pipeline
from kvstore.service.backend import Backend
from kvstore.store.format import records
from kvstore.store.ops import INT64_MAX
from kvstore.store.quotas.use import NOTHING, Use, gains_of, use_of
from kvstore.store.redis.ops import Record
from kvstore.store.redis.space import prefix_of

SCAN_BYTES_MAX: Final = 1 << 20
ENTRY_BYTES: Final = 20
"""The Raft log's overhead per write, conflict check or published message, besides its key and value."""
CLOCK_DOUBT_MS: Final = 50
"""Only the leader reads a key that expires this soon: a follower's clock lags, and could miss the expiry."""

_UNGUARDED: Final = layout.MEMBERS + layout.ORDER
"""Collection members need no conflict check at commit: changing one rewrites the header, which is checked."""


class Stopped(BaseException):
    """The command cannot run now. This is not an `Exception`, so commands and scripts cannot catch it."""

    def __init__(self, reason: NotRun) -> None:
        self.reason = reason


class Overlay:
    """A snapshot plus the uncommitted writes of one batch of commands. It is read-only if `census`, the
    subscriber counts, is None. Call `select` before each pipeline."""

    def __init__(self, backend: Backend, replica: Replica, census: Census | None) -> None:
        self._backend = backend
        self._census = census
        self._is_writable = census is not None
        self.snapshot = Snapshot(backend.router, replica)
        self._writes = self.snapshot.writes
        self.guards: dict[bytes, int] = {}
        """The revision of each key that was read. The writes are discarded if one changes before commit."""
        self.byte_count = 0
        """The size of all conflict checks, writes and messages so far, including writes later overwritten."""
        self._replaced_bytes = 0
        """The part of `byte_count` that was later overwritten or undone."""
        self._effects: list[tuple[bytes, Record | bool | None]] = []
        """The undo log. A write adds (key, the key's previous uncommitted record), or (key, False) if there
        was none. A published message adds (the key under which messages are stored, True)."""
        self._merged_to = 0
        self._merged_keys: set[bytes] = set()
        """`merge` shrinks the undo log by dropping a command's repeated writes to one key. It has processed
        the log up to the index `_merged_to`, and `_merged_keys` are the keys that it has seen so far."""
        self._published: dict[bytes, list[messages.Message]] = {}
        self._unchanged: dict[bytes, bytes] = {}
        """By key, the large values that a command has written although the key already had exactly that
        value."""
        self._prefix = b""
        self._hidden: tuple[bytes, ...] = ()
        self.ordinary_keys: dict[bytes, None] = {}
        """The keys that were read or written in database 16 (the HTTP API's keys), as an ordered set."""
        self._prepared: set[bytes] | None = None
        """The keys that cross-shard transactions had write-locked when the snapshot was taken. Such a
        transaction may be visible in other shards already, while the snapshot lacks its writes."""
        self._may_publish: bool | tuple[int, ...] = False
        self._doubt_ms = CLOCK_DOUBT_MS if replica.led_term is None else 0
        self.now_ms = self.wall_ms = 0
        self.read_clocks()

    def select(self, pipeline: Pipeline) -> None:
        self._prefix = b"" if pipeline.database == NATIVE_DB else prefix_of(pipeline.database)
        self._may_publish = pipeline.may_publish
        if not self._prefix and not self._is_writable and self._prepared is None:
            # Remember the keys that cross-shard transactions are about to write, so that reads of them wait.
            # Nothing has yielded since the snapshot was taken, so the locks match it. A batch that writes
            # skips this, because the keys that it reads are checked again at commit.
            locks = self.snapshot.machine.intents.locks
            self._prepared = {key for key, lock in locks.items() if lock.is_exclusive}

    def hide_keys(self) -> None:
        """Shows the selected database as it will be when its flush has ended."""
        self._hidden += (self._prefix + layout.KEYS,)

    def read_clocks(self) -> None:
        """Advances the time that commands see. Call it only between commands: each must see a fixed time."""
        runtime, replica = self._backend.runtime, self.snapshot.replica
        heard_ms = self._backend.router.clock_of(replica.shard) or 0
        self.now_ms = max(self.now_ms, heard_ms, replica.stamp_ms(runtime.now()), replica.machine.clock_ms)
        self.wall_ms = int(runtime.wall_s() * 1000)

    def stored_key(self, key: bytes) -> bytes:
        return self._prefix + key

    # ---- for commands ----------------------------------------------------------------------------

    def get(self, key: bytes, is_brief: bool = False, /) -> Record | None:
        stored = self._prefix + key
        if stored in self._writes:
            return self._writes[stored]
        if self._hidden and stored.startswith(self._hidden):
            return None
        if not self._prefix:
            self._check_ordinary(key, is_write=False)
        head = self.snapshot.head(stored)
        record = self.snapshot.record_of(head, is_brief)
        if not self._is_writable:
            if record is not None and record[1] is not None and record[1] <= self.now_ms + self._doubt_ms:
                raise Stopped(NotRun.WRITES)
        elif (not self._prefix or key[0] not in _UNGUARDED) and stored not in self.guards:
            self.guards[stored] = revision_of(head)
            self.byte_count += len(stored) + ENTRY_BYTES
        return record

    def scan(
        self, start: bytes, end: bytes, limit: int, reverse: bool = False, is_brief: bool = False, /
    ) -> list[Row]:
        prefix = self._prefix
        if (prefix + start).startswith(self._hidden):
            return []
        rows: list[Row] = []
        byte_count, prefix_bytes = 0, len(prefix)
        found = self.snapshot.scan(prefix + start, prefix + end, reverse, is_brief)
        for key, (value, deadline_ms) in islice(found, max(limit, 0)):
            rows.append((key[prefix_bytes:], value, deadline_ms))
            byte_count += len(key) + len(value)
            if byte_count >= SCAN_BYTES_MAX:
                break
        return rows

    def count(self, start: bytes, end: bytes, /) -> tuple[int, list[bytes]] | None:
        prefix = self._prefix
        if (prefix + start).startswith(self._hidden):
            return 0, []
        found = self.snapshot.count(prefix + start, prefix + end, self.now_ms)
        return found and (found[0], [key[len(prefix) :] for key in found[1]])

    def put(self, key: bytes, value: bytes, deadline_ms: int | None = None, /) -> None:
        assert type(value) is bytes, "a value that the log cannot hold"
        self._write(key, (value, None if deadline_ms is None else min(max(0, int(deadline_ms)), INT64_MAX)))
        if len(value) > records.HEAD_VALUE_BYTES_MAX:
            stored = self._prefix + key
            if stored in self.guards and self.snapshot.has_value(stored, value):
                self._unchanged[stored] = value

    def delete(self, key: bytes, /) -> None:
        self._write(key, None)

    def _write(self, key: bytes, record: Record | None) -> None:
        if not self._is_writable:
            raise Stopped(NotRun.WRITES)
        if not self._prefix:
            self._check_ordinary(key, is_write=True)
        stored = self._prefix + key
        assert stored, "an empty key"
        before = self._writes.get(stored, False)
        self._effects.append((stored, before))
        self.snapshot.write(stored, record)
        self.byte_count += _bytes_of(stored, record)
        if not isinstance(before, bool):
            self._replaced_bytes += _bytes_of(stored, before)

    def _check_ordinary(self, key: bytes, *, is_write: bool) -> None:
        """Raises if a key of database 16 (the HTTP API's keys) is in another shard, or is locked."""
        if self._backend.router.shard_of(key) != self.snapshot.replica.shard:
            raise CommandError(CROSS_SLOT)
        intents = self.snapshot.machine.intents
        if key in (self._prepared or ()) or intents.is_blocked((key,), (key,) if is_write else ()):
            raise Stopped(NotRun.LOCKED)
        self.ordinary_keys[key] = None

    def _check_channels(self) -> Census:
        if self._census is None:
            raise Stopped(NotRun.WRITES)
        if not self._may_publish:
            raise CommandError("NOPERM this user has no permissions to access one of the channels")
        return self._census

    def audience(self) -> Audience:
        if (found := self._check_channels().audience()) is None:
            raise Stopped(NotRun.COUNTING)
        return found

    def may_use_channel(self, channel: bytes, /) -> bool:
        return (
            self._may_publish
            if isinstance(self._may_publish, bool)
            else not is_denied(channel, self._may_publish)
        )

    def publish(self, channel: bytes, message: bytes, route: int = 0, /) -> None:
        self._check_channels()
        if not self.may_use_channel(channel):
            raise CommandError("NOPERM a channel of key events needs the grant of their database")
        if not self._prefix:
            raise CommandError(f"ERR database {NATIVE_DB} carries no messages: publish in another database")
        self._add_message((channel, message, route) if route else (channel, message))

    def notify(self, name: bytes, event: bytes, route: int, /) -> None:
        self._add_message((name, event, route))

    def _add_message(self, message: messages.Message) -> None:
        stored = self._prefix + messages.RECORD
        self._effects.append((stored, True))
        self._published.setdefault(stored, []).append(message)
        self.byte_count += len(message[0]) + len(message[1]) + ENTRY_BYTES

    def random(self, below: int, /) -> int:
        return self._backend.runtime.rng.randrange(below)

    def mark(self) -> int:
        return len(self._effects)

    def undo(self, mark: int, /) -> None:
        while len(self._effects) > mark:
            key, before = self._effects.pop()
            if before is True:
                self._replaced_bytes += sum(map(len, self._published[key].pop()[:2])) + ENTRY_BYTES
            elif before is False:
                self._replaced_bytes += _bytes_of(key, self._writes.pop(key))
            else:
                self._replaced_bytes += _bytes_of(key, self._writes[key]) - _bytes_of(key, before)
                self._writes[key] = before

    def merge(self) -> None:
        effects, seen = self._effects, self._merged_keys
        fresh = effects[self._merged_to :]
        del effects[self._merged_to :]
        for effect in fresh:
            if effect[0] not in seen or not isinstance(effect[1], tuple):
                seen.add(effect[0])
                effects.append(effect)
        self._merged_to = len(effects)

    # ---- for the leader --------------------------------------------------------------------------

    def begin_command(self) -> int:
        """Returns the savepoint with which `undo` reverts the command that starts now."""
        self._merged_to = len(self._effects)
        self._merged_keys.clear()
        return self._merged_to

    @property
    def held_bytes(self) -> int:
        """An upper bound on the size of the conflict checks, writes and messages in the Raft log."""
        return self.byte_count - self._replaced_bytes

    def forget_guards(self, kept_count: int) -> None:
        """Drops the newest guards. Their command must have been undone."""
        self.guards = dict(islice(self.guards.items(), kept_count))
        self._unchanged = {key: value for key, value in self._unchanged.items() if key in self.guards}

    def deletes_new_key(self, mark: int) -> bool:
        """Whether the command since the savepoint `mark` deleted a key created earlier in this batch. In one
        log entry the two would cancel out, and WATCH would miss the change."""
        return any(
            isinstance(before, tuple) and self._writes[key] is None and self.snapshot.head(key) is None
            for key, before in self._first_effects(mark)
        )

    def _first_effects(self, mark: int) -> Iterable[tuple[bytes, Record | bool | None]]:
        """Returns each key written since the savepoint `mark`, with its first undo log entry since then."""
        return dict(reversed(self._effects[mark:])).items()

    def keys_written(self, mark: int) -> list[bytes]:
        return [key for key, _ in self._effects[mark:]]

    def adds_data(self, mark: int) -> Work[bool]:
        """Whether the writes since the savepoint `mark` count as adding data: they publish a message other
        than a keyspace notification, or change values without reducing their total size."""
        grown, has_changed = 0, False
        for number, (key, before) in enumerate(self._first_effects(mark), 1):
            if number % SLICE_WORK_MAX == 0:
                yield PAUSE
            if before is True:
                count = sum(effect[0] == key for effect in self._effects[mark:])
                if all(map(messages.is_event, self._published[key][-count:])):
                    continue
                return True
            old_bytes, new = self._bytes_before(key, before), self._writes[key]
            grown += (len(key) + len(new[0]) if new else 0) - (
                0 if old_bytes is None else len(key) + old_bytes
            )
            if new is None or old_bytes is None:
                has_changed |= new is not None or old_bytes is not None
            else:
                has_changed |= before[0] != new[0] if before else not self.snapshot.has_value(key, new[0])
        return has_changed and grown >= 0

    def growth(self, mark: int, prefixes: tuple[bytes, ...]) -> Work[dict[bytes, Use]]:
        """Returns what the writes since the savepoint `mark` add to the use of the quotas on `prefixes`."""
        sums: dict[bytes, Use] = {}
        for number, (key, before) in enumerate(self._first_effects(mark), 1):
            if number % SLICE_WORK_MAX == 0:
                yield PAUSE
            if before is not True and key.startswith(prefixes):
                new = self._writes[key]
                change = use_of(key, new and len(new[0])) - use_of(key, self._bytes_before(key, before))
                innermost = max(filter(key.startswith, prefixes), key=len)
                sums[innermost] = sums.get(innermost, NOTHING) + change
        return gains_of(sums.items(), prefixes)

    def _bytes_before(self, key: bytes, before: Record | bool | None) -> int | None:
        """Returns the size of the value that an entry of the undo log restores, or None for an absent key."""
        if not isinstance(before, bool):
            return before and len(before[0])
        head = self.snapshot.head(key)
        return None if head is None else records.value_bytes(head)

    def unchanged_values(self, mark: int) -> list[tuple[bytes, bytes]]:
        """Returns (key, stored value) for each key written since the savepoint `mark` whose large value a
        command rewrote unchanged."""
        if not self._unchanged:
            return []
        return [(key, self._unchanged[key]) for key in self.keys_written(mark) if key in self._unchanged]

    def touches(self) -> dict[bytes, Record | None]:
        """Returns the writes that leave a large value as it is, each with an empty value in its place."""
        return {
            key: (b"", record[1])
            for key, value in self._unchanged.items()
            if (record := self._writes.get(key)) and record[0] == value
        }

    def all_writes(self) -> dict[bytes, Record | None]:
        """Returns the writes to commit. Published messages come last, so subscribers get them afterwards."""
        published = {key: (messages.pack(each), None) for key, each in self._published.items() if each}
        return self._writes | published if published else self._writes

    def keeps(self) -> list[bytes]:
        """Returns the keys of database 16 (the HTTP API's keys) that keep their lease and content type,
        because they were overwritten without being deleted first."""
        if not self.ordinary_keys:
            return []
        deleted = {key for key, before in self._effects if before is None}
        return [
            key
            for key in self.ordinary_keys
            if self._writes.get(key) and key not in deleted and has_attributes(self.snapshot.head(key))
        ]

    def are_guards_current(self) -> bool:
        """Whether the keys that were read are unchanged, and no transaction is about to write them."""
        machine = self.snapshot.machine
        if machine.intents.is_blocked(self.guards, ()):
            return False
        return machine.revision == self.snapshot.revision or all(
            revision_of(machine.head(b"h" + key)) == revision for key, revision in self.guards.items()
        )


def _bytes_of(key: bytes, record: Record | None) -> int:
    return len(key) + ENTRY_BYTES + (len(record[0]) if record else 0)
