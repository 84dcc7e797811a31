"""Each spelling that protobuf's JSON mapping allows, in each field of each message."""

import tracemalloc

import pytest

from kvstore.ports.etcd.api.messages import BYTES, INT, TABLE, UINT, pb
from kvstore.ports.etcd.api.status import Status
from kvstore.ports.etcd.transport.json_messages import from_json

NUMBERS = {"60": 60, "60.0": 60, "6e1": 60, "0.6E+2": 60, "600e-1": 60, "-0.0": 0, "0e99": 0}
NUMBERS |= {"9223372036854775807.0": (1 << 63) - 1, "9.007199254740993e15": (1 << 53) + 1}
INTEGERS = NUMBERS | {f'"{text}"': value for text, value in NUMBERS.items()}
BASE64 = {
    '"+/8="': b"\xfb\xff",
    '"+/8"': b"\xfb\xff",
    '"-_8="': b"\xfb\xff",
    '"-_8"': b"\xfb\xff",
    '"YQ"': b"a",
}


def test_every_field_takes_every_spelling():
    for message, fields in TABLE.items():
        kind = getattr(pb, message)
        for name, field in fields.items():
            spellings = {INT: INTEGERS, UINT: INTEGERS, BYTES: BASE64}.get(field.kind, {})
            for word, number in getattr(field.kind, "__members__", {}).items():
                spellings |= dict.fromkeys((f'"{word}"', f"{number:d}", f"{number:d}.0"), number)
            for written in {name, kind.DESCRIPTOR.fields_by_name[name].json_name}:
                assert from_json(kind, f'{{"{written}": null}}'.encode()) == [kind()]
                for text, value in spellings.items():
                    given, wanted = (f"[{text}]", [value]) if field.is_repeated else (text, value)
                    assert from_json(kind, f'{{"{written}": {given}}}'.encode()) == [kind(**{name: wanted})]


def test_no_number_is_rounded_or_expanded():
    near = ("60.5", "60.00000000000000000000000000000001", "1e-400", "9223372036854775808.0")
    for text in (*near, "1e999999999", "1e" + "9" * 30, "NaN", "Infinity", "true"):
        for given in (text, f'"{text}"'):
            with pytest.raises(Status, match="TTL: expected an integer"):
                from_json(pb.LeaseGrantRequest, f'{{"TTL": {given}}}'.encode())


def test_an_error_does_not_escape_all_of_a_long_string():
    body = ('{"key":"' + "\x7f" * 100_000 + '😀"}').encode()
    tracemalloc.start()
    try:
        with pytest.raises(Status, match="expected base64"):
            from_json(pb.PutRequest, body)
        assert tracemalloc.get_traced_memory()[1] < 16 * len(body)
    finally:
        tracemalloc.stop()
