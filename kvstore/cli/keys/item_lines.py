"""The line format of `export` and `import`: one key as a JSON object. Consul's form is read too.

Errors never quote a value, because it may be a secret."""

import json
import re
from base64 import b64decode
from typing import Any, NamedTuple

from kvstore.base.encoding.bodies import json_number
from kvstore.cli import output
from kvstore.client import op
from kvstore.client.arguments import INT64_MAX
from kvstore.client.item import Item
from kvstore.client.op import Operation
from kvstore.client.results import PutResult
from kvstore.client.transport import codec
from kvstore.errors import InvalidArgument

TTL_MS_MIN = 1000
"""The minimum time to live of an imported key. Shorter ones are raised to it, because the store rejects a TTL
of a few milliseconds."""
_TEXTS = ("key", "key_b64", "value", "value_b64", "content_type", "lease")
_EXPECTED = 'an object like {"key": "a", "value": "1"}'
_CONSUL_SCOPES = frozenset({"namespace", "partition"})
_SURROGATE = re.compile(r"[\ud800-\udfff]")
_NUMBERS = ("ttl_ms", "ttl_from_ms", "lease_ttl_ms")
_IGNORED = ("revision", "create_revision", "version", "staleness_ms")
"""Fields that `ls -o jsonl` writes but that cannot be imported: the store assigns them."""


class ImportedKey(NamedTuple):
    """What one line of an import asks for."""

    put: Operation[PutResult]
    lease: str | None = None
    lease_ttl_ms: int | None = None
    """TTL with which the lease is granted if it does not exist."""
    loses_flags: bool = False
    """Consul had a number attached to the key, for which the store has no place."""
    life_ms: range | None = None
    """The Unix times from the export to the key's expiry, if the line has them."""

    def keep_deadline(self, now_ms: int) -> bool:
        """Shortens the put's time to live to what is left of it. Returns False if nothing is."""
        if self.life_ms is None:
            return True
        left_ms = self.life_ms.stop - max(now_ms, self.life_ms.start)
        self.put.fields["ttl"] = codec.milliseconds(max(left_ms, TTL_MS_MIN) / 1000)
        return left_ms > 0


def fields_of(item: Item, lease_ttl_ms: int | None, now_ms: int | None = None) -> dict[str, Any]:
    """`now_ms` is the Unix time at which the item was read, if that is known."""
    fields: dict[str, Any] = output.named_bytes("key", item.key) | output.named_bytes("value", item.value)
    if item.content_type is not None:
        fields["content_type"] = item.content_type
    if item.ttl_s is not None:
        fields["ttl_ms"] = round(item.ttl_s * 1000)
        if now_ms is not None:
            fields["ttl_from_ms"] = now_ms
    if item.lease is not None:
        fields |= {"lease": item.lease, "lease_ttl_ms": lease_ttl_ms}
    return fields


def fields_in(item: Any) -> dict[str, Any]:
    """Returns the object in a line, or in JSON that is decoded already. Raises InvalidArgument."""
    if isinstance(item, dict):
        return item
    if not isinstance(item, bytes):
        raise InvalidArgument(f"expected {_EXPECTED}")
    try:
        decoded = item.decode().removeprefix("\ufeff")  # Files that were joined may each have the mark.
    except UnicodeDecodeError:
        raise InvalidArgument("not UTF-8") from None
    return object_of(decoded, _EXPECTED)


def from_fields(fields: dict[str, Any]) -> ImportedKey:
    """Reads an object in the format that it has when seen alone."""
    return of_consul(fields) if has_flags(fields) else of_kvctl(fields)


def has_flags(fields: dict[str, Any]) -> bool:
    return fields.keys() - _CONSUL_SCOPES == {"key", "flags", "value"}


def of_kvctl(fields: dict[str, Any]) -> ImportedKey:
    unknown = sorted(set(fields).difference(_TEXTS, _NUMBERS, _IGNORED))
    if unknown:
        known = ", ".join((*_TEXTS, *_NUMBERS))
        raise InvalidArgument(f"unknown field {unknown[0]!r:.80}; known: {known}")
    given = _checked(fields)
    ttl_ms, lease = given.get("ttl_ms"), given.get("lease")
    put = op.put(
        _octets(given, "key"),
        _octets(given, "value"),
        ttl=None if ttl_ms is None else max(ttl_ms, TTL_MS_MIN) / 1000,
        lease=lease,
        content_type=given.get("content_type"),
    )
    from_ms = given.get("ttl_from_ms")
    life_ms = None if ttl_ms is None or from_ms is None else range(from_ms, from_ms + ttl_ms)
    return ImportedKey(put, lease, given.get("lease_ttl_ms"), life_ms=life_ms)


def _checked(fields: dict[str, Any]) -> dict[str, Any]:
    """Returns the fields that are not null, after checking their types."""
    given = {name: value for name, value in fields.items() if value is not None}
    for name, value in given.items():
        if name in _TEXTS and not isinstance(value, str):
            raise InvalidArgument(f"{name}: expected text")
        if name in _TEXTS and _SURROGATE.search(value):
            raise InvalidArgument(f"{name}: half of a surrogate pair is not valid text")
        if name in _NUMBERS and (type(value) is not int or not 0 <= value <= INT64_MAX):
            raise InvalidArgument(f"{name}: expected a number of milliseconds")
    return given


def of_consul(fields: dict[str, Any]) -> ImportedKey:
    if not has_flags(fields := {"flags": 0} | fields):
        raise InvalidArgument("expected Consul's fields: key, value, and optionally flags")
    if any(fields.get(name, "default") != "default" for name in _CONSUL_SCOPES):
        raise InvalidArgument("Consul's namespace and partition must be `default`: move others into the key")
    if type(fields["flags"]) is not int:
        raise InvalidArgument("flags: expected a whole number, as in Consul's export")
    given = _checked({"key": fields["key"], "value": fields["value"]})
    put = op.put(_octets(given, "key"), _from_base64(given.get("value", ""), "value"))
    return ImportedKey(put, loses_flags=fields["flags"] != 0)


def object_of(text: bytes | str, expected: str) -> dict[str, Any]:
    """Parses a JSON object. Raises InvalidArgument; `expected` describes the object in that error."""
    try:
        fields = json.loads(text, parse_float=json_number)
    except UnicodeDecodeError:
        raise InvalidArgument("not UTF-8") from None
    except RecursionError:
        raise InvalidArgument("nested too deeply") from None
    except json.JSONDecodeError as error:
        raise InvalidArgument(f"not JSON: {error.msg} at character {error.pos + 1}") from None
    except ValueError:
        raise InvalidArgument("a number has too many digits") from None
    if not isinstance(fields, dict):
        raise InvalidArgument(f"expected {expected}")
    return fields


def _octets(given: dict[str, Any], name: str) -> bytes:
    name_b64 = f"{name}_b64"
    if (name in given) == (name_b64 in given):
        raise InvalidArgument(f"expected either {name} or {name_b64}")
    if name in given:
        return str(given[name]).encode()
    return _from_base64(given[name_b64], name_b64)


def _from_base64(text: str, name: str) -> bytes:
    try:
        return b64decode(text, validate=True)
    except ValueError:
        raise InvalidArgument(f"{name}: not base64") from None
