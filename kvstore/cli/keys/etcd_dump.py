"""Reads the output of `etcdctl get --prefix '' -w json`."""

import re
from typing import IO, Final

import msgspec

from kvstore.cli.keys import json_input
from kvstore.errors import InvalidArgument

_START: Final = re.compile(rb'\s*\{\s*"(header|kvs|count|more)"')
_NO_VALUES: Final = 'no key has a value: leave out --keys-only, or give one key "value": "" if all are empty'


class DumpedKey(msgspec.Struct, frozen=True):
    key: bytes
    value: bytes | None = None
    """etcdctl leaves out an empty value."""
    mod_revision: int = 0
    lease: int | float = 0
    """jq writes large numbers as floats."""


class _Header(msgspec.Struct, frozen=True):
    revision: int = 0


class _Answer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    header: _Header | None = None
    kvs: list[DumpedKey] | None = None
    count: int = 0
    more: bool = False

    @property
    def is_partial(self) -> bool:
        """etcd counts the keys of a range before it filters them, and sets `more` only for a limit."""
        return self.more or len(self.kvs or ()) < self.count


class Dump(msgspec.Struct, frozen=True):
    keys: list[DumpedKey]
    """The keys, in the order of their last changes."""
    is_cut_short: bool
    """The last answer says that `--limit` or a filter has left keys out."""
    may_have_gaps: bool
    """Whether any answer lacks keys of its range. The next answer may be its next page, but may also belong
    to another prefix."""
    revision: int
    """The highest revision that the input names."""


def is_dump(start: bytes) -> bool:
    return _START.match(start) is not None


def read(start: bytes, rest: IO[bytes]) -> Dump:
    """Reads one answer, or several in a row. Raises InvalidArgument, whose message never quotes a value."""
    try:
        answers = [
            msgspec.convert(each, _Answer, strict=False)
            for each in json_input.values(json_input.content_of(start, rest))
        ]
    except (UnicodeError, msgspec.ValidationError) as error:
        raise InvalidArgument(str(error)) from None
    if not answers:
        raise InvalidArgument("it is empty")
    for answer in answers:
        kvs = answer.kvs or []
        if answer.count and not kvs:
            raise InvalidArgument(
                f"it counts {answer.count} keys and has none: leave out --count-only and filters"
            )
        if len(kvs) > 1 and all(each.value is None for each in kvs):
            raise InvalidArgument(_NO_VALUES)
    found = [each for answer in answers for each in answer.kvs or ()]
    if all(each.value is None for each in found) and not all(each.lease for each in found):
        raise InvalidArgument(_NO_VALUES)
    found.sort(key=lambda each: each.mod_revision)
    revisions = [each.header.revision for each in answers if each.header]
    revision = max([0, *revisions, *(each.mod_revision for each in found[-1:])])
    return Dump(found, answers[-1].is_partial, any(each.is_partial for each in answers), revision)
