"""Parses numbers and options in a command's arguments by the same rules as Redis."""

import math
import re
from collections.abc import Sequence
from typing import Final

from kvstore.ports.redis.engine.replies import CommandError, TooLarge

INTEGER_MAX: Final = (1 << 63) - 1
INTEGER_MIN: Final = -1 << 63

SYNTAX_ERROR: Final = "ERR syntax error"
NOT_AN_INTEGER: Final = "ERR value is not an integer or out of range"
NOT_A_FLOAT: Final = "ERR value is not a valid float"
NOT_POSITIVE: Final = "ERR value is out of range, must be positive"

OPTION_WORDS_MAX: Final = 100
FLOAT_BYTES_MAX: Final = 5 * 1024 - 1
FLOAT: Final = re.compile(
    rb"(?P<sign>[+-]?)(?:"
    rb"(?P<infinity>inf(?:inity)?)"
    rb"|0x(?P<hex>[0-9a-f]++(?:\.[0-9a-f]*+)?|\.[0-9a-f]++)(?:p(?P<twos>[+-]?[0-9]++))?"
    rb"|(?P<decimal>[0-9]++(?:\.[0-9]*+)?|\.[0-9]++)(?:e(?P<tens>[+-]?[0-9]++))?)",
    re.IGNORECASE,
)
"""Matches the numbers that C's `strtod` accepts, except NaN. It never backtracks over digits, which would
stall the event loop on a long text."""
_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")


def integer(word: bytes, error: str = NOT_AN_INTEGER) -> int:
    """Parses a signed 64-bit integer. A plus sign, spaces and leading zeros are errors."""
    if _INTEGER.fullmatch(word) and INTEGER_MIN <= (number := int(word)) <= INTEGER_MAX:
        return number
    raise CommandError(error)


def is_integer(word: bytes) -> bool:
    return bool(_INTEGER.fullmatch(word)) and INTEGER_MIN <= int(word) <= INTEGER_MAX


def integer_between(word: bytes, least: int, most: int = INTEGER_MAX, error: str | None = None) -> int:
    number = integer(word, error or NOT_AN_INTEGER)
    if not least <= number <= most:
        raise CommandError(error or f"ERR value is out of range, value must between {least} and {most}")
    return number


def count(word: bytes, error: str = NOT_POSITIVE) -> int:
    return integer_between(word, 0, error=error)


def double(word: bytes, error: str = NOT_A_FLOAT) -> float:
    """Parses a float. Accepts `inf`, but refuses NaN and numbers that overflow or underflow to zero."""
    match = FLOAT.fullmatch(word) if len(word) <= FLOAT_BYTES_MAX else None
    if match is None:
        raise CommandError(error)
    try:
        number = float.fromhex(word.decode()) if match["hex"] else float(word)
    except OverflowError:
        raise CommandError(error) from None
    digits = match["hex"] or match["decimal"]
    if digits and (math.isinf(number) or (number == 0 and digits.strip(b"0."))):
        raise CommandError(error)
    return number


def check_option_count(words: Sequence[bytes]) -> None:
    """Limits the number of options, because parsing them does not yield to the event loop."""
    if len(words) > OPTION_WORDS_MAX:
        raise TooLarge(f"ERR the options have {len(words)} words, and the limit is {OPTION_WORDS_MAX}")


def sum_of(number: int, increment: int) -> int:
    if not INTEGER_MIN <= number + increment <= INTEGER_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    return number + increment
