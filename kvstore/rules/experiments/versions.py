"""Orders versions as Semantic Versioning does: 1.9 < 1.10.0-rc.2 < 1.10.0-rc.10 < 1.10.

It also accepts the forms that apps report: a leading `v`, leading zeros, and any count of numbers.
"""

import re
from typing import Any, Final, NamedTuple

VERSION_CHARS_MAX: Final = 128

_VERSION: Final = re.compile(r"[vV]?(\d+(?:\.\d+)*)(?:-([\w-]+(?:\.[\w-]+)*))?(?:\+[\w.-]+)?", re.ASCII)


class Version(NamedTuple):
    numbers: tuple[int, ...]
    """The dotted numbers without trailing zeros, so that 2 equals 2.0.0."""
    is_release: bool
    pre_release: tuple[tuple[bool, int | str], ...]
    """The parts after the hyphen, each as (is text, value), so that numbers sort before text."""


def version_of(given: Any) -> Version | None:
    """Parse a version, or return None. Numbers are not accepted, because as a number 1.10 equals 1.1."""
    found = _VERSION.fullmatch(given) if isinstance(given, str) and len(given) <= VERSION_CHARS_MAX else None
    if found is None:
        return None
    numbers = [int(each) for each in found[1].split(".")]
    while numbers and not numbers[-1]:
        numbers.pop()
    parts = found[2].split(".") if found[2] else []
    pre_release = tuple((False, int(each)) if each.isdigit() else (True, each) for each in parts)
    return Version(tuple(numbers), not parts, pre_release)
