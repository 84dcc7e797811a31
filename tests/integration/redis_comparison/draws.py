"""The table of generators, their dice, and the ways to compare replies that need not be equal."""

import random
from collections.abc import Callable
from dataclasses import dataclass

KINDS = ("string", "hash", "set", "list", "zset", "stream")
KEYS = {kind: [f"{kind}:{number}".encode() for number in range(3)] for kind in KINDS}
ALL_KEYS = [key for keys in KEYS.values() for key in keys] + [b"", b"\xff\x00\r\n{odd}"]
TIME_STEP_S = 2000
"""Any two deadlines are about this far apart, so that no reply depends on the speed of a run."""
FUTURE_S = 4_000_000_000

_TEXTS = [b"", b"a", b"b", b"c", b"ab", b"abc", b"Hello, world", b"\x00", b"\xff\xfe", b"a\r\nb", b"x" * 100]
_ODD_INTEGERS = [
    2**63 - 1,
    -(2**63),
    2**63,
    2**63 - 2,
    1 - 2**63,
    2**31,
    "+1",
    "01",
    "-0",
    "1.0",
    " 1",
    "1 ",
    "1_0",
]
_ODD_FLOATS = [
    "inf",
    "-inf",
    "+Infinity",
    "nan",
    "1e400",
    "1e-400",
    "1e5000",
    "1e-5000",
    ".5",
    "5.",
    ".",
    "0x1p3",
    "0x.8",
    "1e",
    "1e+2",
    "1E-2",
    "-0",
    "1_0",
    "1e17",
]


def exact(reply):
    return reply


def unordered(reply):
    kind, items = reply
    return (kind, sorted(items, key=repr)) if isinstance(items, list) else reply


def unordered_pairs(reply):
    """For a map, or its flat form in RESP2."""
    kind, items = reply
    if not isinstance(items, list) or (items and isinstance(items[0][1], list)):
        return unordered(reply)
    return kind, sorted(zip(items[::2], items[1::2], strict=True), key=repr)


def page_of(normal):
    """For a cursor and a page."""
    return lambda reply: (reply[1][0], normal(reply[1][1])) if reply[0] == "*" else reply


def shape(reply):
    """For random picks and clocks: types and lengths of arrays, and errors."""
    kind, items = reply
    if isinstance(items, list):
        return kind, [shape(item) for item in items]
    return reply if kind == "-" or items is None else kind


@dataclass(frozen=True)
class Generator:
    name: str
    arguments: Callable
    normal: Callable
    weight: float
    may_spoil: bool
    in_scripts: bool


GENERATORS: dict[str, Generator] = {}


def generates(*names, normal=exact, weight=1, may_spoil=True, in_scripts=True):
    """Enters `function(draw, name) -> arguments` for commands, named as in the table (`script|load`).

    Arguments are bytes, or anything that `str` prints rightly. Both replies pass through `normal`, as
    `read_reply` gives them. With `may_spoil`, a word is sometimes dropped, added or replaced by nonsense;
    never in a command that may block.
    """

    def enter(function):
        for name in names:
            assert name not in GENERATORS, name
            GENERATORS[name] = Generator(name, function, normal, weight, may_spoil, in_scripts)
        return function

    return enter


class Draw(random.Random):
    def __init__(self, seed):
        super().__init__(seed)
        self._time_steps = set()

    def chance(self, probability):
        return self.random() < probability

    def one(self, *choices):
        return self.choice(choices)

    def maybe(self, *words, probability=0.3):
        return list(words) if self.chance(probability) else []

    def some(self, make, most=4):
        """From one to `most` results of `make`. Those that are lists are joined."""
        made = [make() for _ in range(self.randint(1, most))]
        return [word for each in made for word in (each if isinstance(each, list) else [each])]

    def options(self, *groups, probability=0.3):
        """Some of the groups, each a list of words, in any order."""
        chosen = [group for group in groups if self.chance(probability)]
        self.shuffle(chosen)
        return [word for group in chosen for word in group]

    def key(self, kind=None):
        """Mostly a key that has this kind, or is missing."""
        return self.choice(KEYS[kind] if kind and self.chance(0.93) else ALL_KEYS)

    def member(self):
        return self.choice(_TEXTS) if self.chance(0.7) else self.randint(-2, 9)

    def value(self):
        return self.one(self.member, self.member, self.integer, self.float)()

    def integer(self, least=-6, most=12):
        return self.randint(least, most) if self.chance(0.9) else self.choice(_ODD_INTEGERS)

    def float(self):
        if self.chance(0.15):
            return self.choice(_ODD_FLOATS)
        return round(self.uniform(-10, 10) * 10 ** self.one(0, 0, 0, 3, -4, 15), self.one(0, 1, 2, 20))

    def seconds(self):
        """A long time, and never the same twice."""
        while (step := self.randint(1, 500_000)) in self._time_steps:
            pass
        self._time_steps.add(step)
        return step * TIME_STEP_S

    def pattern(self):
        parts = [
            "*",
            "*",
            "?",
            "a",
            "b",
            "s",
            "t",
            ":",
            "1",
            "[a-h]",
            "[^s]",
            "[2-0]",
            "[",
            "]",
            "\\",
            "^",
            "-",
        ]
        return self.one("*", "s*", "*:[01]", "".join(self.choices(parts, k=self.randint(0, 5))))

    def scan_options(self):
        """With a count that makes one page of everything."""
        count = ["COUNT", 100_000 if self.chance(0.9) else self.one(0, -1, "x")]
        return [
            *self.maybe("MATCH", self.pattern()),
            *count,
            *self.maybe(self.one("MATCH", "x"), probability=0.05),
        ]
