"""Commands on lists. A list's elements are stored in a `Tree`."""

from collections.abc import Iterator
from functools import partial
from typing import Final

from kvstore.ports.redis.engine import pops
from kvstore.ports.redis.engine.arguments import INTEGER_MIN, SYNTAX_ERROR, count, integer
from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Blocked, Outcome, Work
from kvstore.ports.redis.engine.replies import NULL_ARRAY, OK, CommandError, Reply
from kvstore.ports.redis.engine.table import TWO_KEYS, Arguments, command, wrong_arity
from kvstore.ports.redis.engine.tree import Tree, positions, tree_of

_ENDS: Final = (b"left", b"right")
_ZERO_RANK: Final = (
    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... "
    "or use negative to start from the end of the list"
)


# Pushing


@command("lpush", -3, "write")
def lpush(database: Database, arguments: Arguments) -> Work[Reply]:
    return _push(_open(database, arguments[0]), arguments[1:], is_back=False)


@command("rpush", -3, "write")
def rpush(database: Database, arguments: Arguments) -> Work[Reply]:
    return _push(_open(database, arguments[0]), arguments[1:], is_back=True)


@command("lpushx", -3, "write")
def lpushx(database: Database, arguments: Arguments) -> Work[Reply]:
    return _push(_find(database, arguments[0]), arguments[1:], is_back=False)


@command("rpushx", -3, "write")
def rpushx(database: Database, arguments: Arguments) -> Work[Reply]:
    return _push(_find(database, arguments[0]), arguments[1:], is_back=True)


def _push(tree: Tree | None, elements: Arguments, is_back: bool) -> Work[Reply]:
    if tree is None:
        return 0
    yield from tree.insert(tree.size, elements) if is_back else tree.insert(0, elements[::-1])
    yield from tree.save()
    return tree.size


# Popping


@command("lpop", -2, "write")
def lpop(database: Database, arguments: Arguments) -> Work[Reply]:
    return _pop(database, arguments, "lpop", is_back=False)


@command("rpop", -2, "write")
def rpop(database: Database, arguments: Arguments) -> Work[Reply]:
    return _pop(database, arguments, "rpop", is_back=True)


def _pop(database: Database, arguments: Arguments, name: str, is_back: bool) -> Work[Reply]:
    if len(arguments) > 2:
        raise wrong_arity(name)
    has_count = len(arguments) == 2
    count_max = count(arguments[1]) if has_count else 1
    tree = _find(database, arguments[0])
    if tree is None:
        return NULL_ARRAY if has_count else None
    elements = yield from _take(tree, count_max, is_back)
    return elements if has_count else elements[0]


@command("blpop", -3, "write blocking noscript", (1, -2, 1))
def blpop(database: Database, arguments: Arguments) -> Work[Outcome]:
    return _blocking_pop(database, arguments, is_back=False)


@command("brpop", -3, "write blocking noscript", (1, -2, 1))
def brpop(database: Database, arguments: Arguments) -> Work[Outcome]:
    return _blocking_pop(database, arguments, is_back=True)


def _blocking_pop(database: Database, arguments: Arguments, is_back: bool) -> Work[Outcome]:
    names, timeout_ms = arguments[:-1], pops.timeout_ms(arguments[-1])
    found = yield from _pop_first(database, pops.MultiPop(names, is_back, 1))
    return Blocked(names, timeout_ms) if found is None else [found[0], *found[1]]


@command("lmpop", -4, "write", partial(pops.counted_keys, 1))
def lmpop(database: Database, arguments: Arguments) -> Work[Reply]:
    return (yield from _pop_first(database, pops.multi_pop(arguments, _ENDS))) or NULL_ARRAY


@command("blmpop", -5, "write blocking", partial(pops.counted_keys, 2))
def blmpop(database: Database, arguments: Arguments) -> Work[Outcome]:
    pop, timeout_ms = pops.multi_pop(arguments[1:], _ENDS), pops.timeout_ms(arguments[0])
    return (yield from _pop_first(database, pop)) or Blocked(pop.names, timeout_ms)


def _pop_first(database: Database, pop: pops.MultiPop) -> Work[tuple[bytes, list[bytes]] | None]:
    for name in pop.names:
        if tree := _find(database, name):
            return name, (yield from _take(tree, pop.count_max, pop.is_back))
        yield from database.pace()
    return None


def _take(tree: Tree, count_max: int, is_back: bool) -> Work[list[bytes]]:
    taken = min(count_max, tree.size)
    if not taken:
        return []
    start = tree.size - taken if is_back else 0
    elements = yield from tree.read(start, start + taken, is_back)
    tree.replace(start, start + taken)
    yield from tree.save()
    return elements


# Moving


@command("lmove", 5, "write", TWO_KEYS)
def lmove(database: Database, arguments: Arguments) -> Work[bytes | None]:
    source, target, *ends = arguments
    from_back, to_back = (pops.is_back(end, _ENDS) for end in ends)
    tree = _find(database, source)
    if tree is None:
        return None
    if source == target:
        start = tree.size - 1 if from_back else 0
        element = tree.item(start)
        tree.replace(start, start + 1)
        yield from _push(tree, [element], to_back)
    else:
        [element] = yield from _take(tree, 1, from_back)
        yield from _push(_open(database, target), [element], to_back)
    return element


@command("rpoplpush", 3, "write", TWO_KEYS)
def rpoplpush(database: Database, arguments: Arguments) -> Work[bytes | None]:
    return lmove(database, [*arguments, b"right", b"left"])


@command("blmove", 6, "write blocking noscript", TWO_KEYS)
def blmove(database: Database, arguments: Arguments) -> Work[Outcome]:
    for end in arguments[2:4]:
        pops.is_back(end, _ENDS)
    timeout_ms = pops.timeout_ms(arguments[4])
    element = yield from lmove(database, arguments[:4])
    return Blocked(arguments[:1], timeout_ms, reply_at_once=None) if element is None else element


@command("brpoplpush", 4, "write blocking noscript", TWO_KEYS)
def brpoplpush(database: Database, arguments: Arguments) -> Work[Outcome]:
    source, target, timeout = arguments
    return blmove(database, [source, target, b"right", b"left", timeout])


# By position


@command("llen", 2, "readonly")
def llen(database: Database, arguments: Arguments) -> Reply:
    header = database.collection(arguments[0], Kind.LIST)
    return 0 if header is None else header.size


@command("lindex", 3, "readonly")
def lindex(database: Database, arguments: Arguments) -> Reply:
    tree = _find(database, arguments[0])
    if tree is None:
        return None
    index = integer(arguments[1])
    return tree.item(index % tree.size) if -tree.size <= index < tree.size else None


@command("lset", 4, "write")
def lset(database: Database, arguments: Arguments) -> Work[Reply]:
    tree = _find(database, arguments[0])
    if tree is None:
        raise CommandError("ERR no such key")
    index = integer(arguments[1])
    if not -tree.size <= index < tree.size:
        raise CommandError("ERR index out of range")
    index %= tree.size
    tree.replace(index, index + 1, arguments[2:])
    yield from tree.save()
    return OK


@command("lrange", 4, "readonly")
def lrange(database: Database, arguments: Arguments) -> Work[Reply]:
    first, last = integer(arguments[1]), integer(arguments[2])
    tree = _find(database, arguments[0])
    return [] if tree is None else (yield from tree.read(*positions(first, last, tree.size)))


@command("ltrim", 4, "write")
def ltrim(database: Database, arguments: Arguments) -> Work[Reply]:
    first, last = integer(arguments[1]), integer(arguments[2])
    if tree := _find(database, arguments[0]):
        start, stop = positions(first, last, tree.size)
        tree.replace(stop, tree.size)
        tree.replace(0, start)
        yield from tree.save()
    return OK


# By value


@command("linsert", 5, "write")
def linsert(database: Database, arguments: Arguments) -> Work[Reply]:
    name, side, pivot, element = arguments
    is_after = pops.is_back(side, (b"before", b"after"))
    tree = _find(database, name)
    if tree is None:
        return 0
    for start, run in tree.runs(0, tree.size):
        if pivot in run:
            yield from tree.insert(start + run.index(pivot) + is_after, [element])
            yield from tree.save()
            return tree.size
        yield from database.pace()
    return -1


@command("lrem", 4, "write")
def lrem(database: Database, arguments: Arguments) -> Work[Reply]:
    name, element, wanted = arguments[0], arguments[2], integer(arguments[1])
    tree = _find(database, name)
    if tree is None:
        return 0
    size, left, reverse = tree.size, abs(wanted) or tree.size, wanted < 0
    edits: list[tuple[int, int, list[bytes]]] = []
    kept_bytes = 0
    for start, run in tree.runs(0, size, reverse):
        if found := set(_matches(run, element, reverse)[:left]):
            kept = [each for at, each in enumerate(run) if at not in found]
            kept_bytes += sum(map(len, kept))
            database.check_write(kept_bytes)
            edits.append((start, start + len(run), kept))
            if not (left := left - len(found)):
                break
        yield from database.pace(len(found) // 16)
    # Edit from the end of the list, so that the positions of the remaining edits stay valid.
    for edit in edits if reverse else reversed(edits):
        tree.replace(*edit)
        yield from database.pace()
    if edits:
        yield from tree.save()
    return size - tree.size


@command("lpos", -3, "readonly")
def lpos(database: Database, arguments: Arguments) -> Work[Reply]:
    rank, wanted, length_max = _lpos_options(arguments[2:])
    found: list[int] = []
    if tree := _find(database, arguments[0]):
        reverse, length = rank < 0, min(length_max or tree.size, tree.size)
        first = tree.size - length if reverse else 0
        # Redis cannot negate the lowest integer, and treats that rank as -1.
        to_skip = 0 if rank == INTEGER_MIN else abs(rank) - 1
        count_max = 1 if wanted is None else wanted or length
        for start, run in tree.runs(first, first + length, reverse):
            matches = _matches(run, arguments[1], reverse)
            taken = matches[to_skip:][: count_max - len(found)]
            to_skip = max(to_skip - len(matches), 0)
            database.count_reply(0, len(taken))
            found += (start + at for at in taken)
            if len(found) == count_max:
                break
            yield from database.pace(len(matches) // 16)
    return next(iter(found), None) if wanted is None else found


def _lpos_options(options: Arguments) -> tuple[int, int | None, int]:
    rank, wanted, length_max = 1, None, 0
    words: Iterator[bytes] = iter(options)
    for option in words:
        match option.lower(), next(words, None):
            case b"rank", bytes(value):
                if not (rank := integer(value)):
                    raise CommandError(_ZERO_RANK)
            case b"count", bytes(value):
                wanted = count(value, "ERR COUNT can't be negative")
            case b"maxlen", bytes(value):
                length_max = count(value, "ERR MAXLEN can't be negative")
            case _:
                raise CommandError(SYNTAX_ERROR)
    return rank, wanted, length_max


def _matches(run: list[bytes], element: bytes, reverse: bool) -> list[int]:
    if element not in run:
        return []
    found = [at for at, each in enumerate(run) if each == element]
    return found[::-1] if reverse else found


def _find(database: Database, name: bytes) -> Tree | None:
    return tree_of(database, name, Kind.LIST)


def _open(database: Database, name: bytes) -> Tree:
    return Tree(database, database.open(name, Kind.LIST))
