"""The internal command that frees what was too much for the command that removed it: the unlinked pages of a
tree, and the pending entries of deleted consumers.

It never writes a collection's header, so WATCH and blocked commands do not notice it.
"""

from typing import Final

from kvstore.ports.redis.engine.consumer_groups import Groups
from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.replies import Reply
from kvstore.ports.redis.engine.scores import SortedSet
from kvstore.ports.redis.engine.stream import Stream
from kvstore.ports.redis.engine.table import INTERNAL, NO_KEYS, Arguments, Command
from kvstore.ports.redis.engine.tree import Tree, tree_header

NAME: Final = b"tidy"
"""Nodes send this name to each other, so it cannot change."""
WORK_MAX: Final = 100
"""One command deletes about this many records. Clients' commands share its log entry, and wait for it."""


def vacuum(database: Database, names: Arguments) -> Work[Reply]:
    """Returns how many of the first keys have nothing left to free."""
    work_max = database.freed_work + WORK_MAX
    for count, name in enumerate(names):
        if not (yield from _vacuum_key(database, name, work_max)):
            return count
        yield from database.pace()
    return len(names)


def _vacuum_key(database: Database, name: bytes, work_max: int) -> Work[bool]:
    record = database.find(name)
    if record is None or (header := tree_header(name, record[0])) is None:
        return True
    release = SortedSet(database, header).release if header.kind is Kind.ZSET else None
    if not (yield from Tree(database, header).empty_garbage(work_max, release)):
        return False
    for _, group in Groups(Stream(database, header)) if header.kind is Kind.STREAM else ():
        if group.record.leaving:
            yield from group.save()
            return False
        yield from database.pace(2)
    return True


INTERNAL[NAME] = Command(NAME.decode(), -2, frozenset({"write"}), NO_KEYS, vacuum, "tidy", 1)
