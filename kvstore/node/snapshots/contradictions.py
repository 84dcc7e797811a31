"""Keeps a snapshot from replacing a right value by a wrong one unnoticed.

A tablet that a snapshot replaces may be the last one to contradict the sender. It is at an earlier log index,
so no comparison of replicas covers it. But one version of a key has one value, at any index. If the two
tablets disagree on such a value, bad hardware has changed one of them, and nothing here tells which. And a
snapshot that has fewer keys than it has counted has lost some, which the tablet may still have. So the
old tablet is put aside, and the shard counts as differing until an operator drops that copy. The snapshot is
installed all the same, because the shard may need this voter for its majority.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from itertools import chain
from typing import Final

import msgspec

from kvstore.base.runtime.promises import Promise, in_thread, warn_on_error
from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import Fatal, Unavailable
from kvstore.files import Files, join
from kvstore.node.disk.tablets import Tablets
from kvstore.node.repair.aside import Aside
from kvstore.node.replication.replica import Replica
from kvstore.node.scrub import reading
from kvstore.phrases import CONTRADICTED
from kvstore.store.engine import walks
from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys, records
from kvstore.types import shard_name

log = logging.getLogger(__name__)

SUFFIX: Final = "-differs"
"""Ends the name of the copy that is put aside. That copy is the only record of the finding."""
NAMED_MAX: Final = 20
"""The search ends at this many differing keys, which the log names."""
UNNAMED: Final = b"(a lost key that was written again, or is newer than the tablet)"


class Contradictions:
    def __init__(self, runtime: Runtime, files: Files, tablets: Tablets, aside: Aside) -> None:
        self._runtime = runtime
        self._files = files
        self._tablets = tablets
        self._aside = aside

    def describe(self) -> list[str]:
        numbers = {name.partition("-")[0] for name in self._aside.names if name.endswith(SUFFIX)}
        return [CONTRADICTED.format(shard_name(int(each))) for each in sorted(numbers) if each.isdecimal()]

    async def check(self, replica: Replica, snapshot: str, is_wanted: Callable[[], bool]) -> None:
        """Compare the replica's tablet with the intact snapshot in the directory `snapshot`, and put it aside
        if they disagree. Raises: Unavailable, DiskFull or Fatal, if the tablet must not be replaced yet."""
        if replica.damage or not replica.machine.key_count:
            return
        differing = await self._differing_keys(replica, snapshot, is_wanted)
        if not differing or not is_wanted():
            return
        log.critical("%s, of keys such as %s", CONTRADICTED.format(shard_name(replica.shard)), differing)
        saved = Promise[str]()
        self._aside.put(replica, saved.resolve, replica.directory + SUFFIX)
        if error := await saved:
            raise Unavailable(f"the tablet that it contradicts could not be put aside: {error}")

    async def _differing_keys(
        self, replica: Replica, snapshot: str, is_wanted: Callable[[], bool]
    ) -> list[bytes]:
        runtime, tablets = self._runtime, self._tablets
        old = join(tablets.snapshots, tablets.fresh_name(replica.shard, replica.incarnation))
        differing: list[bytes] = []
        try:
            await in_thread(runtime, partial(replica.machine.checkpoint, old), thread="store")
            await reading.paced(
                runtime, _compare(tablets, old, snapshot, differing), reading.URGENT, is_wanted
            )
        except Fatal as error:
            if not reading.is_damage(error):
                raise
            log.warning("shard=%d the tablet that a snapshot replaces is damaged: %s", replica.shard, error)
        finally:
            removed = warn_on_error(log, f"checkpoint {old} could not be removed")
            runtime.in_thread(partial(self._files.remove_tree, old), removed, thread=reading.THREAD)
        return differing


def _compare(tablets: Tablets, old_path: str, new_path: str, differing: list[bytes]) -> reading.Reading:
    """Walks the keys of both tablets side by side, and adds those that disagree to `differing`."""
    with closing(tablets.open_read_only(old_path)) as old, closing(tablets.open_read_only(new_path)) as new:
        # A loss that both tablets share has been reported before.
        lost_count, missing = _key_count(new) - _key_count(old), list[bytes]()
        for both in _side_by_side(old, new):
            if both is None:
                yield None
                continue
            key, was, head = both
            lost_count += bool(was) - bool(head)
            if not head and len(missing) < NAMED_MAX:
                missing.append(key)
            if not (was and head) or head[1 : records.HEAD_BYTES] != was[1 : records.HEAD_BYTES]:
                continue
            is_large = (head[0] | was[0]) & records.HAS_REFERENCE
            if (is_large or head != was) and _value_of(was, old) != _value_of(head, new):
                differing.append(key)
                if len(differing) == NAMED_MAX:
                    break
            if is_large:
                yield None
        if lost_count > 0 and not differing:
            differing += missing or [UNNAMED]
    yield b""


def _side_by_side(old: Engine, new: Engine) -> Iterator[tuple[bytes, bytes, bytes] | None]:
    """Yields each key with its record in either tablet, which is empty if the key is absent there. Yields
    None at the end of each step."""
    new_heads, key, head = _heads(new), b"", b""
    for pair in chain(_heads(old), [(walks.END, b"")]):
        if pair is None:
            yield None
            continue
        while key < pair[0]:
            if head:
                yield key.removeprefix(keys.HEAD), b"", head
            while (following := next(new_heads, (walks.END, b""))) is None:
                yield None
            key, head = following
        if pair[1]:
            yield pair[0].removeprefix(keys.HEAD), pair[1], head if key == pair[0] else b""
        if key == pair[0]:
            head = b""


def _key_count(engine: Engine) -> int:
    record = engine.get(keys.META)
    return 0 if record is None else records.Meta.unpack(record).key_count


def _heads(engine: Engine) -> Iterator[walks.Pair | None]:
    """Yields the record of each key's newest version, and None at the end of each step."""
    for page in walks.pages(engine, keys.HEAD, keys.HEAD_END):
        yield from page
        yield None


def _value_of(head: bytes, engine: Engine) -> bytes | None:
    """None if the record makes no sense. Heads are not compared whole, because a large value may have moved
    out of one, without a new version."""
    try:
        return records.value_and_attributes(head, engine)[0]
    except msgspec.MsgspecError, TypeError, IndexError:
        return None
