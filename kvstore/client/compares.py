"""The conditions of a transaction: `when("a").revision.eq(7)`."""

from typing import Any, NamedTuple

from kvstore.base.encoding.api import check_ordered_bytes
from kvstore.client import arguments
from kvstore.client.arguments import INT64_MIN
from kvstore.client.transport import codec
from kvstore.spans import Span, checked_span_of


class Compare(NamedTuple):
    """A condition, created by `when` or `when_range`."""

    key: bytes
    """For a count, the start of the range."""
    subject: str
    relation: str
    operand: int | bytes | str
    end: bytes | None = None
    """For a count, the end of the range, if it has one."""

    def __bool__(self) -> bool:
        arguments.no_truth("a compare", "only commit() evaluates it, and takes several as a list")

    def fields(self) -> dict[str, Any]:
        test = {self.relation: self.operand}
        if self.subject == "count":
            return {"start": self.key, "end": self.end or b"", "count": test}
        return {"key": self.key, "value_b64" if self.subject == "bytes" else self.subject: test}


class _Number:
    def __init__(self, key: bytes, subject: str, end: bytes | None = None) -> None:
        self._key, self._subject, self._end = key, subject, end

    def _compare(self, relation: str, number: int) -> Compare:
        operand = arguments.integer(number, self._subject, INT64_MIN if self._subject == "number" else 0)
        return Compare(self._key, self._subject, relation, operand, self._end)

    def eq(self, number: int) -> Compare:
        return self._compare("eq", number)

    def ne(self, number: int) -> Compare:
        return self._compare("ne", number)

    def lt(self, number: int) -> Compare:
        return self._compare("lt", number)

    def le(self, number: int) -> Compare:
        return self._compare("le", number)

    def gt(self, number: int) -> Compare:
        return self._compare("gt", number)

    def ge(self, number: int) -> Compare:
        return self._compare("ge", number)


class _Value:
    def __init__(self, key: bytes, subject: str) -> None:
        self._key, self._subject = key, subject

    def _compare(self, relation: str, value: str | bytes) -> Compare:
        operand = codec.value_bytes(value)
        if self._subject == "value" and relation not in ("eq", "ne"):
            check_ordered_bytes(operand, f".value.{relation}", f".number.{relation}", f".bytes.{relation}")
        return Compare(self._key, self._subject, relation, operand)

    def eq(self, value: str | bytes) -> Compare:
        return self._compare("eq", value)

    def ne(self, value: str | bytes) -> Compare:
        return self._compare("ne", value)

    def lt(self, value: str | bytes) -> Compare:
        return self._compare("lt", value)

    def le(self, value: str | bytes) -> Compare:
        return self._compare("le", value)

    def gt(self, value: str | bytes) -> Compare:
        return self._compare("gt", value)

    def ge(self, value: str | bytes) -> Compare:
        return self._compare("ge", value)


class When:
    """Builds compares, like `when("a").revision.eq(7)`. `revision`, `version`, `create_revision`, `number`,
    `value` and `bytes` each have `eq`, `ne`, `lt`, `le`, `gt` and `ge`. A missing key has revision, version
    and number 0. Its value is unequal to everything, so only `.value.ne` holds.

    `number` takes the value for a whole number, as `incr` does. `value` and `bytes` compare bytes, but
    `value` refuses to order them against an operand that looks like a number."""

    def __init__(self, key: str | bytes) -> None:
        self._key = codec.key_bytes(key)
        self.value = _Value(self._key, "value")
        self.bytes = _Value(self._key, "bytes")
        self.number = _Number(self._key, "number")
        self.revision = _Number(self._key, "revision")
        self.create_revision = _Number(self._key, "create_revision")
        self.version = _Number(self._key, "version")

    def absent(self) -> Compare:
        """Return a compare that holds if the key does not exist."""
        return self.revision.eq(0)

    def exists(self) -> Compare:
        """Return a compare that holds if the key exists."""
        return self.revision.gt(0)


def when(key: str | bytes) -> When:
    """Begin a compare for `commit`."""
    return When(key)


class WhenRange:
    """Builds compares of the number of keys in a range, like `when_range(prefix="seat/").count.lt(100)`."""

    def __init__(self, span: Span) -> None:
        self.count = _Number(span[0], "count", span[1])


def when_range(
    *, prefix: str | bytes | None = None, start: str | bytes | None = None, end: str | bytes | None = None
) -> WhenRange:
    """Begin a compare for `commit`, of the keys that have the prefix and lie in `start` <= key < `end`."""
    given = {"prefix": prefix, "start": start, "end": end}
    bounds = {name: arguments.octets(each, name) for name, each in given.items() if each is not None}
    return WhenRange(checked_span_of(**bounds))
