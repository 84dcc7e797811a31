"""The arithmetic of INCRBYFLOAT. Redis computes in C's `long double`, which on x86 has 64 binary digits.

With Python's floats, 0.1 and 0.2 would give 0.30000000000000004, where Redis gives 0.3.
"""

from decimal import Decimal
from fractions import Fraction
from typing import Final

from kvstore.ports.redis.engine.arguments import FLOAT, FLOAT_BYTES_MAX, NOT_A_FLOAT
from kvstore.ports.redis.engine.replies import CommandError

WORK: Final = 100
"""The cost of one INCRBYFLOAT for `Database.pace`, which decides when to yield. Long numbers are slow."""
_DIGITS: Final = 64
_EXPONENT_MIN: Final = -16445
"""The binary exponent of the smallest positive `long double`."""
_TOO_LARGE: Final = 1 << 16384
_DECIMALS: Final = 17
_WRITTEN_EXPONENT_MAX: Final = 40_000
"""A number whose exponent exceeds this is out of range, whatever its digits."""


def parse(word: bytes, error: str = NOT_A_FLOAT) -> Fraction | None:
    """Parses a `long double`. Returns None for positive or negative infinity."""
    match = FLOAT.fullmatch(word) if len(word) <= FLOAT_BYTES_MAX else None
    if match is None:
        raise CommandError(error)
    if match["infinity"]:
        return None
    whole, _, fraction = (match["hex"] or match["decimal"]).partition(b".")
    # `int` refuses very long decimal strings, so they go through `Decimal`.
    digits = int(whole + fraction, 16) if match["hex"] else int(Decimal((whole + fraction).decode()))
    exponent = int(Decimal((match["twos"] or match["tens"] or b"0").decode()))
    if digits == 0:
        return Fraction(0)
    if abs(exponent) > _WRITTEN_EXPONENT_MAX:
        raise CommandError(error)
    base, places = (2, 4 * len(fraction)) if match["hex"] else (10, len(fraction))
    number = _rounded(digits * Fraction(base) ** (exponent - places))
    if not 0 < number < _TOO_LARGE:
        raise CommandError(error)
    return -number if match["sign"] == b"-" else number


def add(first: Fraction | None, second: Fraction | None) -> bytes:
    """Returns the sum as Redis prints it: rounded to 17 decimals, without an exponent or trailing zeros."""
    if first is None or second is None or abs(total := _rounded(first + second)) >= _TOO_LARGE:
        raise CommandError("ERR increment would produce NaN or Infinity")
    scaled = round(total * 10**_DECIMALS)
    whole, decimals = divmod(abs(scaled), 10**_DECIMALS)
    return f"{'-' * (scaled < 0)}{Decimal(whole)}.{decimals:0{_DECIMALS}}".rstrip("0").rstrip(".").encode()


def _rounded(number: Fraction) -> Fraction:
    """Rounds to the nearest `long double`, with ties to even."""
    exponent = number.numerator.bit_length() - number.denominator.bit_length()
    exponent += abs(number) >= Fraction(2) ** exponent
    unit = Fraction(2) ** max(exponent - _DIGITS, _EXPONENT_MIN)
    return round(number / unit) * unit
