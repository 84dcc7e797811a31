"""Keyspace notifications: which events each command sends, and which `notify-keyspace-events` selects.

While events are on, commands run on a `NotifyingDatabase`. It notes which keys a handler writes, and the
command's row in `RULES` turns that into events. So handlers know nothing of events, and pay nothing for them.
"""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import takewhile
from types import GeneratorType
from typing import Final, NamedTuple, cast

from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.engine.audience import Route
from kvstore.ports.redis.engine.database import Database, Limits, size_of
from kvstore.ports.redis.engine.outcomes import Outcome, Work
from kvstore.ports.redis.engine.records import Record, Records
from kvstore.ports.redis.engine.replies import CommandError
from kvstore.ports.redis.engine.table import Arguments, Command

SETTING: Final = b"notify-keyspace-events"
_EVENTS_OF_CLASS: Final = {
    "g": "del expire persist rename_from rename_to copy_to restore",
    "$": "set setrange append incrby incrbyfloat setbit pfadd",
    "l": "lpush rpush lpop rpop linsert lset lrem ltrim sortstore",
    "s": "sadd srem spop sinterstore sunionstore sdiffstore",
    "h": "hset hdel hincrby hincrbyfloat",
    "z": "zadd zincr zrem zpopmin zpopmax zremrangebyrank zremrangebyscore zremrangebylex zrangestore "
    "zinterstore zunionstore zdiffstore",
    "x": "expired",
    "t": "xadd xtrim xdel xsetid xgroup-create xgroup-setid xgroup-destroy xgroup-createconsumer "
    "xgroup-delconsumer",
    "n": "new",
}
_CLASS_OF: Final = {
    event.encode(): ord(letter) for letter, events in _EVENTS_OF_CLASS.items() for event in events.split()
}
_ALL: Final = b"g$lshzxt"
"""The event classes that the flag `A` of `notify-keyspace-events` stands for."""
_REFUSED: Final = {
    ord("e"): "keys are never evicted",
    ord("d"): "there are no modules",
    ord("m"): "reads send no events",
}


def parse_flags(text: bytes) -> bytes:
    """Returns the flags in the order that Redis shows. Raises `CommandError` for an unsupported flag."""
    failed = f"ERR CONFIG SET failed (possibly related to argument '{SETTING.decode()}') - "
    if text.translate(None, _ALL + b"AnKE" + bytes(_REFUSED)):
        raise CommandError(failed + "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.")
    for flag, reason in _REFUSED.items():
        if flag in text:
            raise CommandError(f"{failed}the class '{chr(flag)}' is not supported: {reason}")
    return bytes(flag for flag in (b"A" if b"A" in text else _ALL) + b"nKE" if flag in text)


def common_flags(settings: set[bytes]) -> bytes:
    """Returns the `notify-keyspace-events` flags that all of these values have in common."""
    spelled_out = (set(each.replace(b"A", b"A" + _ALL)) for each in settings)
    return parse_flags(bytes(set.intersection(*spelled_out)))


class _Change(NamedTuple):
    name: bytes
    before: Record | None
    after: Record | None


class _Ran(NamedTuple):
    """A command that has succeeded."""

    arguments: Arguments
    outcome: Outcome
    before: dict[bytes, Record | None]
    """For each key that the command wrote, in write order: its previous record, or None if it was absent."""
    records: Records

    def change(self, name: bytes) -> _Change:
        return _Change(name, self.before[name], self.records.get(layout.key_of(name)))

    def changes(self) -> Iterator[_Change]:
        return map(self.change, self.before)


type _Events = Iterator[tuple[bytes, bytes]]
"""Keyspace notifications, each as (event name, key)."""
type _Rule = Callable[[_Ran], _Events]


class NotifyingDatabase(Database):
    def __init__(self, records: Records, limits: Limits, protocol: int, flags: bytes) -> None:
        super().__init__(records, limits, protocol)
        self._route = Route.KEYSPACE.value * (b"K" in flags) + Route.KEYEVENT.value * (b"E" in flags)
        self._classes = flags.replace(b"A", _ALL) if self._route else b""
        self._before: dict[bytes, Record | None] | None = None

    def run(self, command: Command, arguments: Arguments) -> Work[Outcome]:
        """Calls the command's handler, and then sends its events."""
        assert command.handler is not None
        rule = RULES.get(command.name)
        before: dict[bytes, Record | None] = {}
        self._before = None if rule is None else before
        try:
            result = command.handler(self, arguments)
            outcome = cast("Outcome", (yield from result) if isinstance(result, GeneratorType) else result)
        finally:
            self._before = None
        for event, name in rule(_Ran(arguments, outcome, before, self.records)) if rule else ():
            self.notify(event, name)
            yield from self.pace(1)
        return outcome

    def notify(self, event: bytes, name: bytes) -> None:
        if _CLASS_OF[event] in self._classes:
            self.count_message(len(event) + len(name))
            self.records.notify(name, event, self._route)

    def put(self, key: bytes, value: bytes, deadline_ms: int | None = None) -> None:
        self._note(key)
        super().put(key, value, deadline_ms)

    def delete(self, key: bytes) -> None:
        self._note(key)
        super().delete(key)

    def remove(self, name: bytes) -> bool:
        existed = super().remove(name)
        # A SET with an expiry time in the past only removes its key. If the command has written nothing yet,
        # record even an absent key as written, so that such a SET still sends its keyspace notifications.
        if not existed and self._before == {}:
            self._before[name] = None
        return existed

    def drop_expired(self, name: bytes, value: bytes) -> None:
        # Deletes an expired key. The replicas also delete expired keys by themselves, and send `expired`
        # then. Reading this key makes our commit conflict with such a deletion, so that the event is sent
        # only once.
        self.records.get(layout.key_of(name))
        before, self._before = self._before, None
        super().drop_expired(name, value)
        self._before = before
        self.notify(b"expired", name)

    def _note(self, key: bytes) -> None:
        before = self._before
        if before is not None and key.startswith(layout.KEYS) and (name := layout.name_of(key)) not in before:
            before[name] = self.records.get(key)


def _edited(event: bytes, change: _Change) -> _Events:
    if change.before is None:
        yield b"new", change.name
    yield event, change.name
    if change.after is None:
        yield b"del", change.name


def _edits(event: bytes, ran: _Ran) -> _Events:
    """Yields the events of a command that edits values in place, with `del` if it empties a collection."""
    for change in ran.changes():
        yield from _edited(event, change)


def _replaces(event: bytes, ran: _Ran) -> _Events:
    """Yields `event` for each key that the command stored, and `del` for each that it deleted."""
    for change in ran.changes():
        if change.after is not None:
            yield from _edited(event, change)
        elif change.before is not None:
            yield b"del", change.name


def _set(ran: _Ran) -> _Events:
    for name, before, after in ran.changes():
        if before is None:
            yield b"new", name
        yield b"set", name
        if after is None:  # The SET gave an expiry time in the past.
            yield from ((b"expire", name), (b"expired", name))
        elif after[1] is not None and b"keepttl" not in map(bytes.lower, ran.arguments[2:]):
            yield b"expire", name


def _setex(ran: _Ran) -> _Events:
    return _set(ran._replace(arguments=()))


def _mset(ran: _Ran) -> _Events:
    seen = set()
    for name in ran.arguments[::2] if ran.before else ():
        if ran.before[name] is None and name not in seen:
            yield b"new", name
        seen.add(name)
        yield b"set", name


def _getex(ran: _Ran) -> _Events:
    for name, _, after in ran.changes():
        yield b"del" if after is None else b"persist" if after[1] is None else b"expire", name


def _bitfield(ran: _Ran) -> _Events:
    """Returns BITFIELD's events. If all its writes overflow, the string may grow, but without `setbit`."""
    actions = (word for word in map(bytes.lower, ran.arguments[1:]) if word in (b"get", b"set", b"incrby"))
    replies = zip(actions, cast("list[int | None]", ran.outcome), strict=True)
    has_written = any(action != b"get" and reply is not None for action, reply in replies)
    return (each for each in _edits(b"setbit", ran) if has_written or each[0] == b"new")


def _rename(ran: _Ran) -> _Events:
    source, target = ran.arguments
    if ran.before:
        yield from ((b"new", target), (b"rename_from", source), (b"rename_to", target))


def _copy(ran: _Ran) -> _Events:
    if ran.outcome:
        yield from ((b"new", ran.arguments[1]), (b"copy_to", ran.arguments[1]))


def _pops_many(count_at: int, events: dict[bytes, bytes], ran: _Ran) -> _Events:
    """Returns the events of LMPOP or ZMPOP, which depend on the LEFT, RIGHT, MIN or MAX after the keys."""
    end = ran.arguments[count_at + 1 + int(ran.arguments[count_at])]
    return _edits(events[end.lower()], ran)


def _lmove(ran: _Ran) -> _Events:
    source, target, *rest = ran.arguments
    from_end, to_end = map(bytes.lower, rest[:2]) if len(rest) >= 2 else (b"right", b"left")
    if ran.before:
        yield from _edited(b"lpush" if to_end == b"left" else b"rpush", ran.change(target))
        yield from _edited(_LIST_POPS[from_end], ran.change(source))


def _smove(ran: _Ran) -> _Events:
    for event, name in zip((b"srem", b"sadd"), ran.arguments, strict=False):
        if name in ran.before:
            yield from _edited(event, ran.change(name))


def _is_option(word: bytes) -> bool:
    return word.lower() in (b"nx", b"xx", b"gt", b"lt", b"ch", b"incr")


def _zadd(ran: _Ran) -> _Events:
    is_increment = b"incr" in map(bytes.lower, takewhile(_is_option, ran.arguments[1:]))
    return _edits(b"zincr" if is_increment else b"zadd", ran)


def _xadd(ran: _Ran) -> _Events:
    for change in ran.changes():
        yield from _edited(b"xadd", change)
        if size_of(change.after) <= size_of(change.before):
            yield b"xtrim", change.name


def _on_stream(event: bytes, ran: _Ran) -> _Events:
    """Yields `event` unless the command replied 0, which means that nothing changed. The reply decides,
    because XGROUP can change a group without writing the stream's key."""
    name = ran.arguments[0]
    if name in ran.before and ran.before[name] is None:
        yield b"new", name
    if ran.outcome != 0:
        yield event, name


_LIST_POPS: Final = {b"left": b"lpop", b"right": b"rpop"}
_SCORE_POPS: Final = {b"min": b"zpopmin", b"max": b"zpopmax"}


def _rows(rule: _Rule | None, names: str) -> dict[str, _Rule | None]:
    return dict.fromkeys(names.split(), rule)


def _named_alike(rule: Callable[[bytes, _Ran], _Events], names: str) -> dict[str, _Rule | None]:
    return {name: partial(rule, name.replace("|", "-").encode()) for name in names.split()}


RULES: Final[dict[str, _Rule | None]] = {
    **_named_alike(_edits, "append setrange incrbyfloat hdel hincrby hincrbyfloat sadd srem spop xdel xtrim"),
    **_named_alike(_edits, "linsert lset lrem ltrim zrem zremrangebyrank zremrangebyscore zremrangebylex"),
    **_named_alike(_replaces, "del persist sinterstore sunionstore sdiffstore"),
    **_named_alike(_replaces, "zinterstore zunionstore zdiffstore zrangestore"),
    **_named_alike(_on_stream, "xsetid xgroup|create xgroup|setid xgroup|destroy"),
    **_rows(partial(_replaces, b"del"), "unlink getdel"),
    **_rows(partial(_replaces, b"expire"), "expire pexpire expireat pexpireat"),
    **_rows(partial(_replaces, b"set"), "bitop"),
    **_rows(partial(_replaces, b"sortstore"), "sort"),
    **_rows(partial(_edits, b"incrby"), "incr decr incrby decrby"),
    **_rows(partial(_edits, b"pfadd"), "pfadd pfmerge"),
    **_rows(partial(_edits, b"hset"), "hset hmset hsetnx"),
    **_rows(partial(_edits, b"lpush"), "lpush lpushx"),
    **_rows(partial(_edits, b"rpush"), "rpush rpushx"),
    **_rows(partial(_edits, b"lpop"), "lpop blpop"),
    **_rows(partial(_edits, b"rpop"), "rpop brpop"),
    **_rows(partial(_edits, b"zpopmin"), "zpopmin bzpopmin"),
    **_rows(partial(_edits, b"zpopmax"), "zpopmax bzpopmax"),
    **_rows(_set, "set setnx getset"),
    **_rows(_setex, "setex psetex"),
    **_rows(_mset, "mset msetnx"),
    **_rows(_rename, "rename renamenx"),
    **_rows(_lmove, "lmove blmove rpoplpush brpoplpush"),
    "getex": _getex,
    "copy": _copy,
    "setbit": partial(_edits, b"setbit"),
    "bitfield": _bitfield,
    "lmpop": partial(_pops_many, 0, _LIST_POPS),
    "blmpop": partial(_pops_many, 1, _LIST_POPS),
    "zmpop": partial(_pops_many, 0, _SCORE_POPS),
    "bzmpop": partial(_pops_many, 1, _SCORE_POPS),
    "smove": _smove,
    "zadd": _zadd,
    "zincrby": partial(_edits, b"zincr"),
    "xadd": _xadd,
    # These commands have no rule: they call `notify` themselves when they create or delete a consumer.
    **_rows(None, "xgroup|createconsumer xgroup|delconsumer xreadgroup xclaim xautoclaim"),
    **_rows(None, "xack flushdb flushall publish spublish script|load script|flush"),
    **_rows(None, "eval evalsha eval_ro evalsha_ro"),
}
"""For every command that writes, the function that derives its keyspace notifications, or None."""
