"""Sends the same random commands to two servers, and compares their replies."""

import time
from dataclasses import dataclass
from itertools import zip_longest

from kvstore.ports.redis.engine.table import COMMANDS
from tests.integration.redis_comparison import families  # noqa: F401 - fills GENERATORS
from tests.integration.redis_comparison.draws import ALL_KEYS, GENERATORS, Draw, exact, unordered
from tests.unit.ports.redis.engine.memory import as_words

_NONSENSE = [b"", b"nonsense", b"-1", b"1.5x", b"99999999999999999999"]
_SCRIPTS = [
    b"return redis.pcall(unpack(ARGV))",
    b"return redis.call(unpack(ARGV))",
    b"redis.setresp(3) return redis.pcall(unpack(ARGV))",
]
_READERS = {
    b"string": ["get"],
    b"hash": ["hgetall"],
    b"set": ["smembers"],
    b"list": ["lrange", 0, -1],
    b"zset": ["zrange", 0, -1, "withscores"],
    b"stream": ["xrange", "-", "+"],
    b"none": ["exists"],
}
_NOT_IN_MULTI = (b"flushall", b"script flush")
_ONLY_WE_WATCH = {b"xsetid", b"setid", b"destroy"}
"""Redis' WATCH does not notice these."""
_SHOWN_COMMANDS_MAX = 15


@dataclass
class Sent:
    words: list
    normal: object = exact


_CLEAR_ERRNO = Sent(b"ZADD none XX 1.5 m".split())
"""Redis' SORT fails if the last float that any command parsed was out of range. This parses a good one."""


class Run:
    """`real` and `ours` have the method `exchange` of `RespPeer`.

    `has_connection` adds what only a real connection does: WATCH, and transactions in the wrong order.
    `events` are two functions, which return the key events of each server since their last call.
    """

    def __init__(self, real, ours, seed, *, has_connection=False, database=0, events=()):
        self._events = events
        self._database = database
        self._has_connection = has_connection
        self._real, self._ours, self._seed = real, ours, seed
        self._draw = Draw(seed)
        self._history = []
        family_names = sorted({COMMANDS[name.encode()].family for name in GENERATORS})
        # Each seed dwells on a few families, so that their keys grow.
        favoured = self._draw.sample(family_names, 2)
        self._generators, self._weights = [], []
        for name, generator in sorted(GENERATORS.items()):
            family = COMMANDS[name.encode()].family
            self._generators.append(generator)
            self._weights.append(generator.weight * (6 if family in favoured else 1))

    def compare(self, protocol, command_count):
        for server in (self._real, self._ours):
            assert server.exchange([[b"HELLO", b"%d" % protocol], [b"FLUSHDB"]])[1] == ("+", b"OK")
            server.exchange([[b"SCRIPT", b"FLUSH"]])
        for take in self._events:
            take()
        while len(self._history) < command_count:
            if self._has_connection and self._draw.chance(0.05):
                self._watch_a_short_life()
            step_count = self._draw.one(1, 1, 5, 30)
            self._exchange([sent for _ in range(step_count) for sent in self._step()])
        self._compare_contents()

    def _watch_a_short_life(self):
        """The key ends before WATCH, or comes and goes behind it."""
        key, is_before = b"short", self._draw.chance(0.5)
        if is_before:
            self._exchange([Sent([b"SET", key, b"1", b"PX", b"1"])])
            time.sleep(0.02)
        between = [] if is_before else [[b"SET", key, b"1"], [b"DEL", key]]
        self._exchange([Sent(words) for words in ([b"WATCH", key], *between, [b"MULTI"], [b"EXEC"])])
        # Redis' DBSIZE counts an overdue key until a command reads it, or its own timer finds it.
        self._exchange([Sent([b"EXISTS", key])])

    def _step(self):
        if not self._draw.chance(0.1):
            return self._command()
        queued = [sent for _ in range(self._draw.randint(0, 6)) for sent in self._command()]
        queued = [sent for sent in queued if not b" ".join(sent.words).lower().startswith(_NOT_IN_MULTI)]

        if self._has_connection and self._draw.chance(0.3):
            own = self._draw.one(f"SELECT {self._database}", "SELECT x", "UNWATCH", "CLIENT GETNAME")
            queued.insert(self._draw.randint(0, len(queued)), Sent(own.encode().split()))

        def normal(reply):
            if reply[0] != "*" or len(reply[1]) != len(queued):
                return reply
            return [sent.normal(item) for sent, item in zip(queued, reply[1], strict=True)]

        end = Sent([b"EXEC"], normal) if self._draw.chance(0.95) else Sent([b"DISCARD"])
        return [*self._before_multi(), Sent([b"MULTI"]), *(Sent(sent.words) for sent in queued), end]

    def _before_multi(self):
        draw = self._draw
        if not self._has_connection or draw.chance(0.5):
            return []
        between = self._command()
        keys = [word for word in between[-1].words if word in ALL_KEYS and draw.chance(0.8)]
        if not _ONLY_WE_WATCH.isdisjoint(word.lower() for word in between[-1].words):
            return []
        last = draw.maybe(draw.one(b"UNWATCH", b"EXEC", b"DISCARD", b"WATCH", b"NONSENSE"), probability=0.2)
        return [Sent([b"WATCH", draw.key(), *keys]), *between, *(Sent([word]) for word in last)]

    def _command(self):
        draw = self._draw
        [generator] = draw.choices(self._generators, self._weights)
        name = draw.one(str.upper, str.lower)(generator.name).split("|")
        arguments = as_words(generator.arguments(draw, generator.name))
        command = COMMANDS[generator.name.encode()]
        if generator.may_spoil and "blocking" not in command.flags and draw.chance(0.08):
            # A range of names keeps its key. On another, whose scores differ, Redis' result is unspecified.
            at = draw.randint(int("lex" in generator.name or b"bylex" in arguments), len(arguments))
            arguments[at : at + draw.randint(0, 1)] = draw.maybe(draw.choice(_NONSENSE), probability=0.7)
        words = [*as_words(name), *arguments]
        if generator.in_scripts and command.family != "scripts" and draw.chance(0.1):
            words = [b"EVAL", draw.choice(_SCRIPTS), b"0", *words]
        return [*[_CLEAR_ERRNO] * (command.family == "sorting"), Sent(words, generator.normal)]

    def _compare_contents(self):
        self._exchange([Sent([b"keys", b"*"], unordered)])
        kinds = self._exchange([Sent([b"type", key]) for key in ALL_KEYS])
        for key, (_, kind) in zip(ALL_KEYS, kinds, strict=True):
            readers = [_READERS[kind], ["ttl"]]
            self._exchange(
                [Sent(as_words([name, key, *rest]), GENERATORS[name].normal) for name, *rest in readers]
            )

    def _exchange(self, pipeline):
        commands = [sent.words for sent in pipeline]
        expected, found = self._real.exchange(commands), self._ours.exchange(commands)
        for sent, real, ours in zip(pipeline, expected, found, strict=True):
            self._history.append(sent.words)
            if real != ours and sent.normal(real) != sent.normal(ours):
                before = "\n".join(map(str, self._history[-_SHOWN_COMMANDS_MAX:]))
                raise AssertionError(f"seed {self._seed}, after\n{before}\nRedis: {real}\nours:  {ours}")
        if self._events:
            # When a key expires depends on the clock.
            real, ours = ([each for each in take() if not _is_expiry(*each)] for take in self._events)
            at = next((at for at, pair in enumerate(zip_longest(real, ours)) if pair[0] != pair[1]), None)
            if at is not None:
                near = slice(max(at - 2, 0), at + 3)
                raise AssertionError(
                    f"seed {self._seed}\nRedis: {real[near]}\nours:  {ours[near]}\nin {commands}"
                )
        return expected


def _is_expiry(channel, payload):
    return payload == b"expired" or channel.endswith(b":expired")
