"""Typed values and live values, through both clients."""

import asyncio
import gc
import inspect
import queue
import subprocess
import sys
import threading
import time
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from kvstore.client import AsyncClient, Client, Conflict, InvalidValue, Unavailable
from kvstore.client.typed_json import codec_of
from kvstore.errors import KeyNotFound
from tests.support.http_socket import until
from tests.support.live_cluster import LiveCluster

NOON = datetime(2025, 1, 2, 12, tzinfo=UTC)


@dataclass
class AsDataclass:
    size: int = 1
    since: datetime = NOON
    tags: list[str] = field(default_factory=list)

    def __post_init__(self):
        assert self.size != 13, "unlucky"


class AsStruct(msgspec.Struct, rename="upper", omit_defaults=True):
    size: int = 1
    since: datetime = NOON


class AsModel(pydantic.BaseModel):
    size: int = pydantic.Field(1, alias="Size")
    since: datetime = NOON


@pytest.fixture(scope="module")
def cluster():
    with LiveCluster(1) as made:
        yield made


@pytest.fixture
def other(cluster):
    with Client(*cluster.endpoints) as client:
        client.delete("k")
        yield client


@pytest.fixture(params=[Client, AsyncClient])
async def kv(request, cluster, other):
    client = request.param(*cluster.endpoints)
    yield client
    await done(client.close())


async def done(result):
    return await result if inspect.isawaitable(result) else result


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (AsDataclass, AsDataclass(2, tags=["é"])),
        (AsStruct, AsStruct(2)),
        (AsModel, AsModel(Size=2)),
        (list[AsModel], [AsModel(Size=2)]),
        (dict[str, AsDataclass], {"a": AsDataclass(2)}),
        (int, 0),
        (pydantic.RootModel[list[int]], pydantic.RootModel[list[int]]([1])),
    ],
)
async def test_a_value_comes_back_as_its_type(kv, other, kind, value):
    values = kv.typed(kind)
    assert await done(values.get("k")) is None
    await done(values.put("k", value, ttl="1h"))
    assert await done(values.get("k")) == value
    stored = other.get("k")
    assert (stored.content_type, stored.ttl_s > 0) == ("application/json", True)
    with pytest.raises(Conflict):
        await done(values.put("k", value, if_absent=True))


class Pay(pydantic.BaseModel):
    cents: int = 1


class Card(Pay):
    pass


class Order(pydantic.BaseModel):
    pay: list[Pay]
    note: str = pydantic.Field("", exclude=True)


class WithSecret(pydantic.BaseModel):
    password: pydantic.SecretStr


@pytest.mark.parametrize(
    ("kind", "value", "reason"),
    [
        (AsDataclass, AsDataclass("ten"), r"got `str` - at `\$.size`"),
        (AsDataclass, {"size": 2}, "expected a AsDataclass, got a dict"),
        (AsDataclass, AsDataclass(tags=[object()]), "cannot be written as JSON"),
        (AsModel, AsModel.model_construct(Size="ten"), r"at `\$.Size`"),
        (WithSecret, WithSecret(password="hunter2"), r"another value or type at `\$.password`"),
        (Order, Order(pay=[Card()]), r"at `\$.pay\[0\]`"),
        (Order, Order(pay=[], note="secret"), r"at `\$.note`"),
        (dict[str, float | None], {"a": float("nan")}, r"at `\$.a`"),
        (dict, {"a": NOON}, r"at `\$.a`"),
    ],
)
def test_a_value_that_could_not_be_read_back_is_not_written(other, kind, value, reason):
    with pytest.raises(InvalidValue, match=reason):
        other.typed(kind).put("k", value)
    assert other.get("k") is None


@pytest.mark.parametrize("stored", [b"", b"{", b"\xff", b"[]", b'{"size":"hunter2","Size":"hunter2"}'])
@pytest.mark.parametrize("kind", [AsDataclass, AsModel])
def test_a_bad_stored_value_is_named_but_not_quoted(other, kind, stored):
    other.put("k", stored)
    with pytest.raises(InvalidValue, match=f"the key b'k' is not a valid {kind.__name__}") as raised:
        other.typed(kind).get("k")
    assert "hunter2" not in str(raised.value)


def test_a_file_from_an_editor_is_read(other):
    assert other.typed(AsDataclass).decode(b'\xef\xbb\xbf{\r\n"size": 2}\r\n') == AsDataclass(2)


@pytest.mark.parametrize("kind", [AsDataclass(), "AsDataclass", threading.Event])
def test_what_is_no_json_type_is_refused_at_once(other, kind):
    with pytest.raises(TypeError, match="expected a"):
        other.typed(kind)


async def test_an_update_is_repeated_after_a_conflict_and_keeps_the_time_to_live(kv, other):
    values, seen = kv.typed(AsDataclass), []

    def grow(old):
        if not seen:
            other.typed(AsDataclass).put("k", AsDataclass(5), ttl="1h")
        seen.append(old.size)
        old.size += 1
        return old

    with pytest.raises(KeyNotFound, match="give a default"):
        await done(values.update("k", grow))
    default = AsDataclass()
    assert await done(values.update("k", grow, default=default)) == AsDataclass(6)
    assert (seen, default) == ([1, 5], AsDataclass())
    assert 0 < other.get("k").ttl_s <= 3600
    with pytest.raises(InvalidValue, match="returned None"):
        await done(values.update("k", lambda old: None))


@pytest.mark.parametrize("ttl", [None, 600])
def test_an_update_keeps_the_lease_and_the_time_to_live(other, ttl):
    lease, values = other.grant(60), other.typed(AsDataclass)
    values.put("k", AsDataclass(), lease=lease.id, ttl=ttl)
    values.update("k", lambda old: replace(old, size=2))
    item = other.get("k")
    assert (item.lease, item.ttl_s is None) == (lease.id, ttl is None)


async def test_a_live_value_follows_good_values_and_outlasts_bad_ones(kv, other, caplog):
    changes = queue.SimpleQueue()

    def on_change(value):
        changes.put(value.size)
        raise ZeroDivisionError

    other.put("k", '{"size": 2}')
    live = await done(kv.typed(AsDataclass).live("k", on_change=on_change))
    assert (live.value.size, live.error) == (2, None)
    for bad, reason in (('{"size": 13}', "unlucky"), ("{", "truncated"), (None, "there is no key")):
        other.delete("k") if bad is None else other.put("k", bad)
        await until(lambda reason=reason: reason in str(live.error))
        assert live.value.size == 2
    other.put("k", '{"size": 3, "sise": 4}')
    await until(lambda: "on_change failed" in caplog.text)
    assert (live.value.size, live.error, changes.get(), changes.empty()) == (3, None, 3, True)
    assert "the last good value stays in use" in caplog.text
    assert "ignores: ['sise']" in caplog.text
    await done(live.close())
    await done(live.close())
    with pytest.raises(Unavailable, match="closed"):
        live.value  # noqa: B018


async def test_a_live_value_has_its_default_while_the_key_is_missing(kv, other):
    values = kv.typed(AsStruct)
    with pytest.raises(KeyNotFound):
        await done(values.live("k"))
    live = await done(values.live("k", default=AsStruct(7)))
    assert live.value.size == 7
    other.put("k", '{"SIZE": 1}')
    await until(lambda: live.value.size == 1)
    other.delete("k")
    await until(lambda: live.value.size == 7)
    other.put("k", "nonsense")
    with pytest.raises(InvalidValue):
        await done(values.live("k"))
    late = await done(values.live("k", default=AsStruct(7)))
    assert (late.value.size, type(late.error)) == (7, InvalidValue)
    other.put("k", '{"SIZE": 2}')
    await until(lambda: (late.value.size, late.error) == (2, None))
    with pytest.raises(TypeError, match="look at its `value`"):
        bool(live)


async def test_a_live_value_that_was_not_awaited_says_so(cluster):
    async with AsyncClient(*cluster.endpoints) as kv:
        with pytest.raises(RuntimeError, match="begins with `await`"):
            kv.typed(int).live("k").value  # noqa: B018
        with pytest.raises(TypeError, match="plain function"):
            kv.typed(int).live("k", on_change=asyncio.sleep)


def test_a_live_value_that_is_dropped_ends_its_thread(other):
    before = set(threading.enumerate())
    live = other.typed(int).live("k", default=4)
    assert live.value == 4
    with other._driver.lock:  # the collector may run in the watch's thread, while that holds this lock
        del live
        gc.collect()
    while any(each.name == "kvstore-following" for each in set(threading.enumerate()) - before):
        time.sleep(0.002)


def test_the_repeated_hour_and_a_default_written_as_text_are_no_changes(other):
    class Backup(pydantic.BaseModel):
        at: datetime
        folder: Path = "/backups"

    at = datetime(2025, 10, 26, 2, 30, tzinfo=ZoneInfo("Europe/Paris"), fold=1)
    backups = other.typed(Backup)
    read = backups.decode(backups.encode(Backup(at=at)))
    assert (read.at.timestamp(), read.folder) == (at.timestamp(), Path("/backups"))


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda old: old[::-1], b'[{"SIZE":3,"b":[]},{"SIZE":2,"a":1.10}]'),
        (lambda old: old[1:], b'[{"SIZE":3,"b":[]}]'),
        (lambda old: [AsStruct(9), *old], b'[{"SIZE":9},{"SIZE":2,"a":1.10},{"SIZE":3,"b":[]}]'),
    ],
)
def test_an_update_keeps_unknown_fields_with_their_objects(other, change, expected):
    other.put("k", '{"gone": [], "x": [{"SIZE": 2, "a": 1.10}, {"SIZE": 3, "b": []}]}')
    other.typed(dict[str, list[AsStruct]]).update("k", lambda old: {"x": change(old["x"])})
    assert other.get("k").value == b'{"x":%b}' % expected


def test_an_update_that_replaces_an_object_with_unknown_fields_writes_nothing(other):
    other.put("k", stored := '[{"SIZE": 2, "secret": 1}]')
    with pytest.raises(InvalidValue, match=r"`\$\[0\]` has \['secret'\]"):
        other.typed(list[AsStruct]).update("k", lambda _: [AsStruct(9)])
    assert other.get("k").text == stored


@pytest.mark.parametrize(
    "kind",
    [
        pydantic.create_model("Limits", __config__={"extra": "forbid"}),
        msgspec.defstruct("Limits", [], forbid_unknown_fields=True),
    ],
)
def test_stored_text_forges_no_line_in_the_log(other, kind, caplog):
    other.put("k", r'{"eve\nERROR \u001b[2J": 1}')
    with other.typed(kind).live("k", default=kind()):
        assert r"eve\nERROR \x1b[2J" in caplog.messages[0]


FORKING = """
import os, sys, threading
from kvstore.client import Client, live
live.FORK_WAIT_S = 60
def note(event, arguments):  # a fork during such an import would leave the module locked
    if event == "import" and threading.current_thread().name == "kvstore-following":
        print("the watch imports", arguments[0], flush=True)
sys.addaudithook(note)
kv = Client(sys.argv[1])
setting = kv.typed(int).live("k", default=1)
if os.fork() == 0:
    kv.put("k", "2")
    print(setting.value, flush=True)
    os._exit(0)
os.wait()
"""


def test_the_first_read_of_a_forked_child_is_current(cluster, other):
    assert (
        subprocess.check_output([sys.executable, "-c", FORKING, cluster.endpoints[0]], timeout=90) == b"2\n"
    )


def test_unknown_fields_stay_with_their_items_if_decoding_sorts_a_list():
    line = msgspec.defstruct("Line", [("name", str)], order=True)
    sorting = {"__post_init__": lambda self: self.lines.sort()}
    kind = msgspec.defstruct("Order", [("lines", list[line])], namespace=sorting)
    codec, stored = codec_of(kind), b'{"lines":[{"name":"b","price":2},{"name":"a","price":1}]}'
    order = codec.decode(stored)
    assert (
        codec.rewriter(stored, order)(order) == b'{"lines":[{"name":"a","price":1},{"name":"b","price":2}]}'
    )
