import gc
import json
import sys
from collections import Counter, OrderedDict, defaultdict, namedtuple
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import StrEnum
from typing import NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from werkzeug.datastructures import MultiDict

from kvstore.apps.caches import serializers
from kvstore.apps.caches.functions import key_of
from kvstore.apps.caches.serializers import Outdated, TypedJson

dumps, loads = TypedJson().dumps, TypedJson().loads


class Size(StrEnum):
    LARGE = "large"


class Point(NamedTuple):
    x: int
    y: int


@dataclass(frozen=True, slots=True)
class Box:
    content: object
    count: int = field(default=1, init=False)


class Parcel(msgspec.Struct, frozen=True, kw_only=True):
    content: object


class Link(pydantic.BaseModel):
    url: pydantic.HttpUrl = pydantic.Field(alias="URL")
    seen: dict[int, date]


@pytest.mark.parametrize(
    "value",
    [
        datetime(2025, 1, 2, 3, 4, 5, 6, UTC),
        datetime(2025, 10, 26, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1),
        [date(2025, 1, 2), time(3, 4), timedelta(-1, 2, 3), Decimal("1.10"), UUID(int=7), b"\xff"],
        {date(2025, 1, 2): {1}, 2: frozenset("a")},
        {7: 3, None: 0},
        {"a": (1, [2])},
        [Point(1, 2), Size.LARGE],
        [Counter("aab"), OrderedDict(b=1, a=2)],
        Box(Box((Size.LARGE, Point(1, 2), ["date", "x"], None, True, 1.5))),
        Parcel(content=[Link(URL="https://example.com/a", seen={1: date(2025, 1, 2)}), date(2025, 1, 2)]),
    ],
)
def test_a_value_comes_back_with_its_types_also_in_another_process(value):
    stored = dumps(value)
    serializers._written.clear()
    assert repr(loads(stored)) == repr(value)


def test_what_json_gives_back_unchanged_is_plain_json():
    value = {"a": [1, "é", None, 1.5, True], "2": ["date", "2025-01-02"]}
    assert dumps(value) == json.dumps(value).encode()
    assert loads(dumps(value)) == value
    assert key_of("f", (1, "a"), {"b": None}) == 'f[[1,"a"],{"b":null}]'


def test_arguments_differ_by_type_and_not_by_the_order_of_a_dict():
    day = date(2025, 1, 2)
    assert key_of("f", (day,), {}) != key_of("f", (str(day),), {})
    assert key_of("f", (Box({1: 1, 2: 2}),), {}) == key_of("f", (Box({2: 2, 1: 1}),), {})


def test_another_type_is_refused_by_name():
    with pytest.raises(TypeError, match="a complex cannot be stored: .* serializer"):
        dumps(Box(1j))


@pytest.mark.parametrize(
    "described",
    [
        ["record", "this:s", []],
        ["record", "subprocess:Popen", ["args"], "true"],
        ["enum", "builtins:float", "1"],
        ["record", f"{__name__}:Box", ["content"], 1],
        ["unknown", 1],
    ],
)
def test_only_loaded_classes_with_the_same_fields_are_built(described):
    with pytest.raises(Outdated):
        loads(serializers.TYPED + json.dumps(described).encode())
    assert "this" not in sys.modules


class Tags(list): ...


class Text(str):
    def __init__(self, _):
        self.language = "de"


@pytest.mark.parametrize("value", [MultiDict([("a", 1), ("a", 2)]), defaultdict(list), Tags(), Text("a")])
def test_a_subclass_that_may_hold_more_than_its_base_is_no_argument(value):
    for given in (value, [{"a": value}], Box(value)):
        with pytest.raises(TypeError, match=f"a {type(value).__name__} cannot be stored"):
            key_of("f", (given,), {})


@pytest.mark.parametrize("value", [MultiDict([("a", 1), ("a", 2)]), Text("a")])
def test_a_subclass_that_holds_more_than_its_base_is_no_result(value):
    for given in (value, [{"a": value}], Box(value)):
        with pytest.raises(TypeError, match=f"a {type(value).__name__} cannot be stored"):
            dumps(given)


def test_other_subclasses_come_back_as_plain_dicts_and_lists():
    found = loads(dumps(defaultdict(list, {7: Tags([(1, 2)])})))
    assert (found, type(found), type(found[7])) == ({7: [(1, 2)]}, dict, list)


def test_arguments_that_look_alike_in_json_have_different_keys():
    size, day = NamedTuple("Size", [("x", int), ("y", int)]), date(2025, 1, 2)
    arguments = [Point(1, 2), size(1, 2), (1, 2), day, {"\0": ["date", str(day)]}]
    arguments += [{"a": 1, "b": 2}, OrderedDict(a=1, b=2), OrderedDict(b=2, a=1), Counter(a=1, b=2)]
    assert len({key_of("f", (each,), {}) for each in arguments}) == len(arguments)
    assert key_of("f", (Size.LARGE,), {}) == key_of("f", ("large",), {})


def test_a_dataclass_keeps_what_post_init_set():
    @dataclass
    class Price:
        net: Decimal

        def __post_init__(self):
            self.gross = self.net * 2

    price = Price(Decimal(2))
    assert vars(loads(dumps(price))) == vars(price)
    for other, message in ((1j, "a complex cannot"), (price, "contains itself")):
        price.other = other
        with pytest.raises(TypeError, match=message):
            dumps(price)
        with pytest.raises(TypeError, match=r"cached\(key="):
            key_of("f", (price,), {})
    del price.other
    assert key_of("f", (price,), {}) == key_of("f", (Price(Decimal(2)),), {})
    price.gross = Decimal(5)
    assert key_of("f", (price,), {}) != key_of("f", (Price(Decimal(2)),), {})


def test_the_keys_of_a_dict_in_the_arguments_differ_by_type():
    dicts = [{1: 2}, {"1": 2}, {None: 2}, {"null": 2}, {1: 2, "1": 2}, {date(2025, 1, 2): 2}]
    assert len({key_of("f", (), {"a": [each]}) for each in dicts}) == len(dicts)
    assert key_of("f", ({1: 1, 2: 2},), {}) == key_of("f", ({2: 2, 1: 1},), {})
    assert key_of("f", ({"b": (1,), "a": [1, 2]},), {}) == 'f[[{"a":[1,2],"b":[1]}],{}]'


def test_a_model_that_its_json_does_not_identify_is_neither_an_argument_nor_a_result():
    class Filter(pydantic.BaseModel):
        pass

    class ByUser(Filter):
        user: str

    class Query(pydantic.BaseModel):
        where: Filter

    with pytest.raises(TypeError, match=r"at `\$.where`"):
        key_of("f", (Query(where=ByUser(user="ann")),), {})
    with pytest.raises(TypeError, match="give the cache a serializer"):
        dumps(Query(where=ByUser(user="ann")))


def test_the_order_of_a_set_in_a_model_does_not_count_but_that_of_a_list_does():
    query = pydantic.create_model("Query", tags=(dict[str, set[int]], ...), order=(list[int], ...))
    one, other = (query(tags={"a": each}, order=[1, 2]) for each in ([0, 8], [8, 0]))
    assert one.model_dump_json() != other.model_dump_json()
    assert key_of("f", (one,), {}) == key_of("f", (other,), {})
    assert key_of("f", (one,), {}) != key_of("f", (query(tags=one.tags, order=[2, 1]),), {})


def test_a_private_attribute_that_would_be_lost_is_refused():
    class Request(pydantic.BaseModel):
        _tenant: str = ""

    request = Request()
    assert loads(dumps(request)) == request
    request._tenant = "ann"
    with pytest.raises(TypeError, match=r"at `\$._tenant`"):
        key_of("f", (request,), {})


def row(**fields):
    """A row as database drivers make it: each query has its own class, and all have the same name."""
    return namedtuple("Row", fields)(**fields)


def test_rows_whose_classes_share_a_name_keep_their_fields():
    users, counts = loads(dumps([row(id=7, name="ann"), row(count=1)]))
    assert (users._asdict(), counts._asdict()) == ({"id": 7, "name": "ann"}, {"count": 1})


def test_a_row_is_read_without_its_class():
    stored = dumps(row(id=7, day=date(2025, 1, 2)))
    gc.collect()
    assert loads(stored)._asdict() == {"id": 7, "day": date(2025, 1, 2)}
