"""Which object keeps the stored fields that its class does not have."""

import copy
import json
from dataclasses import dataclass, make_dataclass, replace

import msgspec
import pydantic
import pytest

from kvstore.client.typed_json import codec_of

MAKERS = {
    "dataclass": lambda name, /, **fields: make_dataclass(name, fields.items()),
    "struct": lambda name, /, **fields: msgspec.defstruct(name, fields.items()),
    "pydantic": lambda name, /, **fields: pydantic.create_model(
        name, **{k: (v, ...) for k, v in fields.items()}
    ),
}
STORED = [{"id": 1, "name": "cy", "role": "a"}, {"id": 2, "name": "ann", "role": "b", "is_admin": True}]


def updated(kind, stored, change):
    codec, text = codec_of(kind), json.dumps(stored).encode()
    old = codec.decode(text)
    return json.loads(codec.rewriter(text, old)(change(old)))


def modified(item, **fields):
    for name, value in fields.items():
        if hasattr(item, name):
            setattr(item, name, value)
    return item


def copied(item, **fields):
    return modified(copy.copy(item), **fields)


@pytest.mark.parametrize("make", MAKERS.values(), ids=MAKERS)
@pytest.mark.parametrize(
    ("change", "admins_with_id", "admins_without"),
    [
        (lambda cy, ann: [cy, copied(ann, id=3, name="bob")], [], []),
        (lambda cy, ann: [cy, copied(ann, name="anne")], ["anne"], []),
        (lambda cy, ann: [cy, copied(ann, role="c")], ["ann"], ["ann"]),
        (lambda cy, ann: [copied(ann, role="c"), copied(ann, id=3, name="bob")], ["ann"], []),
        (lambda cy, ann: [modified(ann, name="anne")], ["anne"], ["anne"]),
        (lambda cy, ann: [cy, modified(ann, id=3)], [], ["ann"]),
        (lambda cy, ann: [copied(ann), copied(cy)], ["ann"], ["ann"]),
    ],
)
def test_an_item_of_a_list_inherits_only_its_own_fields(make, change, admins_with_id, admins_without):
    for fields, admins in (({"id": int}, admins_with_id), ({}, admins_without)):
        kind = dict[int, make("Team", members=list[make("Member", **fields, name=str, role=str)])]
        new = updated(
            kind, {7: {"members": STORED}}, lambda old: {7: copied(old[7], members=change(*old[7].members))}
        )
        assert [each["name"] for each in new["7"]["members"] if "is_admin" in each] == admins


@pytest.mark.parametrize("make", MAKERS.values(), ids=MAKERS)
def test_a_nested_object_with_another_id_or_from_another_place_inherits_nothing(make):
    stored = dict(zip(("deputy", "owner"), STORED, strict=True))
    with_id, without = dict[str, make("Member", id=int, name=str)], dict[str, make("Member", name=str)]
    assert (
        "is_admin" in updated(with_id, stored, lambda old: {"owner": copied(old["owner"], name="x")})["owner"]
    )
    assert (
        "is_admin" not in updated(with_id, stored, lambda old: {"owner": copied(old["owner"], id=3)})["owner"]
    )
    assert updated(without, stored, lambda old: {"owner": old["deputy"]}) == {"owner": {"name": "cy"}}


def test_an_object_of_another_class_inherits_nothing():
    card, cash = (msgspec.defstruct(name, [], tag=True) for name in ("Card", "Cash"))
    order = msgspec.defstruct("Order", [("paid_by", card | cash)], rename="camel")
    stored = {"paidBy": {"type": "Card", "number": 4}, "note": 1}
    assert updated(order, stored, lambda _: order(cash())) == {"paidBy": {"type": "Cash"}, "note": 1}


def test_items_that_look_alike_are_not_mistaken_for_each_other():
    kind, stored = list[make_dataclass("Seat", [("row", int)])], [{"row": 1, "for": each} for each in "ab"]
    assert updated(kind, stored, lambda old: old[1:]) == stored[1:]
    assert updated(kind, stored, lambda old: [copied(old[1])]) == [{"row": 1}]
    assert updated(kind, stored, copy.deepcopy) == stored


def test_an_item_that_is_replaced_by_one_with_another_number_inherits_nothing():
    row = make_dataclass("Row", [("pk", int)])
    stored = [{"pk": 1, "is_admin": True}, {"pk": 2}]
    assert updated(list[row], stored, lambda old: [row(3), old[1]]) == [{"pk": 3}, {"pk": 2}]


@dataclass(frozen=True)
class Phone:
    number: int
    land: str = "de"


@dataclass(frozen=True)
class Contact:
    phone: Phone
    role: str
    nickname: str | None = None
    _note: str = ""
    age: int | msgspec.UnsetType = msgspec.UNSET


@pytest.mark.parametrize(
    ("change", "kept"),
    [
        (lambda old: [replace(each) for each in old[1:]], [1, 2]),
        (lambda old: [replace(each, phone=replace(each.phone)) for each in old[::-1]], [2, 1, 0]),
        (lambda old: [replace(each, phone=replace(each.phone), role="b") for each in old], [0, 1, 2]),
        (lambda old: [replace(each, nickname="x") for each in old], [None] * 3),
    ],
)
def test_items_are_compared_with_their_defaults_filled_in(change, kept):
    stored = [{"phone": {"number": number}, "role": "a", "since": number} for number in range(3)]
    assert [each.get("since") for each in updated(list[Contact], stored, change)] == kept


def test_a_copy_does_not_inherit_from_an_equal_item_that_spells_out_a_default():
    stored = [{"number": 1}, {"number": 1, "land": "de", "is_admin": True}]
    assert updated(list[Phone], stored, lambda old: [replace(old[0])]) == [{"number": 1, "land": "de"}]


@pytest.mark.parametrize("first", ["id", "weight"])
def test_a_default_that_is_not_stored_does_not_identify_an_item(first):
    server = make_dataclass("Server", [(first, int, 0), ("host", str, ""), ("port", int, 80)])
    stored = [{"host": "a", "since": 1}, {"host": "b", "since": 2}]

    def kept(items, change):
        return [each.get("since") for each in updated(list[server], items, change)]

    def edit_copies(old):
        for each in (new := copy.deepcopy(old)):
            each.port = 443
        return new

    assert kept(stored, edit_copies) == [1, 2]
    assert kept(stored, lambda old: [old[1], server(host="c")]) == [2, None]
    assert kept(stored[:1], lambda _: [server(host="c")]) == [None]
    assert kept(stored, lambda old: [replace(each) for each in old[::-1]]) == [2, 1]


@pytest.mark.parametrize("first", [{}, {"id": 0}])
def test_a_new_item_does_not_inherit_by_a_default_id_that_a_copy_shares(first):
    server = make_dataclass("Server", [("id", int, 0), ("host", str, ""), ("port", int, 80)])
    stored = [first | {"host": "a", "since": 1}, {"id": 0, "host": "b", "since": 2}]
    items = updated(list[server], stored, lambda old: [replace(old[0]), server(host="c")])
    assert [each.get("since") for each in items] == [1, None]


def test_equal_content_counts_for_more_than_an_empty_id():
    server = make_dataclass("Server", [("id", str, ""), ("host", str, "")])
    stored = [{"host": "a", "since": 1}, {"id": "", "host": "b", "since": 2}]
    assert updated(list[server], stored, lambda old: [replace(old[0])])[0]["since"] == 1


@pytest.mark.parametrize(
    ("change", "kept"),
    [
        (copy.deepcopy, [0, 1, 2]),
        (lambda old: old[::-1], [2, 1, 0]),
        (lambda old: copy.deepcopy([old[1], old[0], old[2]]), [None, None, 2]),
        (lambda old: [replace(old[1]), replace(old[0]), old[2]], [None, None, 2]),
        (lambda old: [old[1], replace(old[1])], [1, None]),
        (lambda old: [replace(old[0]), old[0]], [None, 0]),
    ],
)
def test_a_copy_never_inherits_from_an_equal_item_that_is_stored_differently(change, kept):
    stored = [{"number": 1, "since": 0}, {"number": 1, "land": "de", "since": 1}, {"number": 2, "since": 2}]
    assert [each.get("since") for each in updated(list[Phone], stored, change)] == kept
