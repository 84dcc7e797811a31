"""Parses the arguments that the pop commands of lists and sorted sets have in common."""

import math
from typing import Final, NamedTuple

from kvstore.ports.redis.engine.arguments import INTEGER_MAX, SYNTAX_ERROR, double, integer_between
from kvstore.ports.redis.engine.replies import CommandError
from kvstore.ports.redis.engine.table import Arguments

NEGATIVE_TIMEOUT: Final = "ERR timeout is negative"


class MultiPop(NamedTuple):
    """The arguments of LMPOP and ZMPOP."""

    names: Arguments
    is_back: bool
    count_max: int


def multi_pop(arguments: Arguments, ends: tuple[bytes, bytes]) -> MultiPop:
    name_count = integer_between(arguments[0], 1, error="ERR numkeys should be greater than 0")
    if name_count >= len(arguments) - 1:
        raise CommandError(SYNTAX_ERROR)
    end, *options = arguments[1 + name_count :]
    at_back, count = is_back(end, ends), 1
    if len(options) >= 2 and options[0].lower() == b"count":
        count = integer_between(options[1], 1, error="ERR count should be greater than 0")
        del options[:2]
    if options:
        raise CommandError(SYNTAX_ERROR)
    return MultiPop(arguments[1 : 1 + name_count], at_back, count)


def is_back(word: bytes, ends: tuple[bytes, bytes]) -> bool:
    """Returns whether `word` names the back end. `ends` is a pair such as `(b"left", b"right")`."""
    if word.lower() not in ends:
        raise CommandError(SYNTAX_ERROR)
    return word.lower() == ends[1]


def timeout_ms(seconds: bytes) -> int:
    exact_ms = double(seconds, "ERR timeout is not a float or out of range") * 1000
    # Redis also reports a timeout that overflows as negative.
    if not -1 < exact_ms <= INTEGER_MAX:
        raise CommandError(NEGATIVE_TIMEOUT)
    return math.ceil(exact_ms)


def counted_keys(position: int, words: Arguments) -> Arguments:
    """Returns the keys of a command that has `numkeys` at `position`, followed by that many keys."""
    count = words[position]
    return words[position + 1 : position + 1 + int(count)] if count.isdigit() and len(count) < 19 else ()
