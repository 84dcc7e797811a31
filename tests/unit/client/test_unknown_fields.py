"""Which object keeps the stored fields that its class does not have."""

import copy
import json
from dataclasses import dataclass, make_dataclass, replace
from uuid import UUID

import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

from kvstore.client.typed_json import InvalidValue, codec_of

MAKERS = {
    "dataclass": lambda name, /, **fields: make_dataclass(name, fields.items()),
    "struct": lambda name, /, **fields: msgspec.defstruct(name, fields.items()),
    "pydantic": lambda name, /, **fields: pydantic.create_model(
        name, **{k: (v, ...) for k, v in fields.items()}
    ),
}
STORED = [{"id": 1, "name": "cy", "role": "a"}, {"id": 2, "name": "ann", "role": "b", "is_admin": True}]
REFUSED = "refused"


def updated(kind, stored, change):
    codec, text = codec_of(kind), json.dumps(stored).encode()
    old = codec.decode(text)
    return json.loads(codec.rewriter(text, old)(change(old)))


def outcome(kind, stored, change, summary=lambda new: new):
    try:
        return summary(updated(kind, stored, change))
    except InvalidValue as error:
        assert "Modify objects in place, give them an `id`, or declare the fields" in str(error)  # noqa: PT017
        return REFUSED


@pytest.mark.parametrize("make", MAKERS.values(), ids=MAKERS)
@pytest.mark.parametrize("names", [("cy", "ann"), ("cy", "cy")])
def test_an_object_that_takes_the_id_of_another_does_not_get_its_fields(make, names):
    def swap_ids(items):
        items[0].id, items[1].id = items[1].id, items[0].id
        return items

    stored = [each | {"name": name} for each, name in zip(STORED, names, strict=True)]
    assert outcome(list[make("Member", id=int, name=str)], stored, swap_ids) == REFUSED


def since(items):
    return [each.get("since") for each in items]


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
        (lambda cy, ann: [cy, copied(ann, id=3, name="bob")], [], REFUSED),
        (lambda cy, ann: [cy, copied(ann, name="anne")], ["anne"], REFUSED),
        (lambda cy, ann: [cy, copied(ann, role="c")], ["ann"], REFUSED),
        (lambda cy, ann: [copied(ann, role="c"), copied(ann, id=3, name="bob")], ["ann"], REFUSED),
        (lambda cy, ann: [modified(ann, name="anne")], ["anne"], ["anne"]),
        (lambda cy, ann: [cy, modified(ann, id=3)], [], ["ann"]),
        (lambda cy, ann: [copied(ann), copied(cy)], ["ann"], ["ann"]),
        (lambda cy, ann: [copied(cy)], [], []),
        (lambda cy, ann: [cy, copied(ann), ann], ["ann"], ["ann"]),
    ],
)
def test_an_item_of_a_list_inherits_only_its_own_fields(make, change, admins_with_id, admins_without):
    for fields, admins in (({"id": int}, admins_with_id), ({}, admins_without)):
        kind = dict[int, make("Team", members=list[make("Member", **fields, name=str, role=str)])]
        new = outcome(
            kind, {7: {"members": STORED}}, lambda old: {7: copied(old[7], members=change(*old[7].members))}
        )
        found = (
            new if new == REFUSED else [each["name"] for each in new["7"]["members"] if "is_admin" in each]
        )
        assert found == admins


@pytest.mark.parametrize("make", MAKERS.values(), ids=MAKERS)
def test_a_nested_object_takes_its_own_fields_along_and_gets_no_others(make):
    stored = dict(zip(("deputy", "owner"), STORED, strict=True))
    with_id, without = dict[str, make("Member", id=int, name=str)], dict[str, make("Member", name=str)]
    assert (
        "is_admin" in updated(with_id, stored, lambda old: {"owner": copied(old["owner"], name="x")})["owner"]
    )
    assert (
        "is_admin" not in updated(with_id, stored, lambda old: {"owner": copied(old["owner"], id=3)})["owner"]
    )
    assert updated(without, stored, lambda old: {"owner": old["deputy"]}) == {"owner": STORED[0]}
    assert updated(without, stored, lambda old: {"deputy": old["owner"]}) == {"deputy": STORED[1]}
    assert updated(with_id, stored, lambda old: {"boss": copied(old["owner"])}) == {"boss": STORED[1]}
    assert outcome(without, stored, lambda old: {"boss": copied(old["owner"])}) == REFUSED
    assert outcome(without, stored, lambda old: old | {"owner": copied(old["owner"], name="x")}) == REFUSED


@pytest.mark.parametrize("make", MAKERS.values(), ids=MAKERS)
def test_an_equal_copy_inherits_nothing_inside_another_owner(make):
    login = make("Login", method=str)
    person = make("Person", email=str, login=login)
    kind, stored = (
        make("Team", owner=person),
        {"owner": {"email": "ann", "login": {"method": "key", "key": 7}}},
    )
    assert (
        outcome(kind, stored, lambda _: kind(owner=person(email="bob", login=login(method="key")))) == REFUSED
    )
    assert updated(kind, stored, copy.deepcopy) == stored
    renamed = updated(kind, stored, lambda old: kind(owner=copied(old.owner, email="anne")))
    assert renamed["owner"]["login"] == stored["owner"]["login"]


def test_an_id_counts_only_within_the_enclosing_object():
    line = make_dataclass("Line", [("id", int), ("count", int)])
    order = make_dataclass("Order", [("id", str), ("open", list[line]), ("done", list[line])])
    stored = [{"id": "a", "open": [{"id": 1, "count": 1, "discount": 5}], "done": []}]
    assert (
        "discount" not in updated(list[order], stored, lambda _: [order("b", [line(1, 1)], [])])[0]["open"][0]
    )
    assert "discount" in updated(list[order], stored, lambda _: [order("a", [], [line(1, 2)])])[0]["done"][0]
    assert (
        outcome(list[order], stored, lambda _: [order("a", [], []), order("b", [line(1, 1)], [])]) == REFUSED
    )


def test_the_root_keeps_its_fields_unless_its_id_changes():
    user = make_dataclass("User", [("id", int), ("name", str)])
    assert "is_admin" in updated(user, STORED[1], lambda _: user(2, "anne"))
    assert "is_admin" not in updated(user, STORED[1], lambda old: modified(old, id=3))


def test_an_update_is_refused_if_an_unknown_field_would_undo_it():
    class Look(pydantic.BaseModel):
        color: str

        @pydantic.model_validator(mode="before")
        @classmethod
        def rename(cls, given):
            return given | {"color": given["colour"]} if "colour" in given else given

    assert outcome(Look, {"colour": "red"}, lambda _: Look(color="blue")) == REFUSED


def test_a_list_that_decoding_shortens_is_refused_only_if_it_has_unknown_fields():
    stored = [{"number": 1}, {"number": 1}]
    assert updated(set[Phone], stored, lambda old: old) == stored[:1]
    assert outcome(set[Phone], [*stored, {"number": 2, "since": 1}], lambda old: old) == REFUSED


def test_a_respelled_key_and_a_stored_default_are_no_unknown_fields():
    size = msgspec.defstruct("Size", [("name", str), ("count", int, 0)], omit_defaults=True)
    key, stored = UUID(int=10), {"name": "a", "count": 0}
    new = updated(dict[UUID, size], {str(key).upper(): stored}, lambda _: {key: size("b")})
    assert new == {str(key): {"name": "b"}}


def test_an_object_of_another_class_does_not_replace_one_with_unknown_fields():
    card, cash = (msgspec.defstruct(name, [], tag=True) for name in ("Card", "Cash"))
    order = msgspec.defstruct("Order", [("paid_by", card | cash)], rename="camel")
    stored = {"paidBy": {"type": "Card", "number": 4}, "note": 1}
    assert outcome(order, stored, lambda _: order(cash())) == REFUSED
    assert outcome(card | cash, stored["paidBy"], lambda _: cash()) == REFUSED
    del stored["paidBy"]["number"]
    assert updated(order, stored, lambda _: order(cash())) == {"paidBy": {"type": "Cash"}, "note": 1}


def test_items_that_look_alike_are_not_mistaken_for_each_other():
    kind, stored = list[make_dataclass("Seat", [("row", int)])], [{"row": 1, "for": each} for each in "ab"]
    assert updated(kind, stored, lambda old: old[1:]) == stored[1:]
    assert outcome(kind, stored, lambda old: [copied(old[1])]) == REFUSED
    assert updated(kind, stored, copy.deepcopy) == stored


def test_an_item_without_an_id_may_be_removed_but_not_replaced():
    row = make_dataclass("Row", [("pk", int)])
    stored = [{"pk": 1, "is_admin": True}, {"pk": 2}]
    assert outcome(list[row], stored, lambda old: [row(3), old[1]]) == REFUSED
    assert updated(list[row], stored, lambda old: old[1:]) == stored[1:]
    assert updated(list[row], stored, lambda old: [row(3), old[0]]) == [{"pk": 3}, stored[0]]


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
        (lambda old: [replace(each, phone=replace(each.phone), role="b") for each in old], REFUSED),
        (lambda old: [replace(each, nickname="x") for each in old], REFUSED),
    ],
)
def test_items_are_compared_with_their_defaults_filled_in(change, kept):
    stored = [{"phone": {"number": number}, "role": "a", "since": number} for number in range(3)]
    assert outcome(list[Contact], stored, change, since) == kept


def test_a_copy_does_not_inherit_from_an_equal_item_that_spells_out_a_default():
    stored = [{"number": 1}, {"number": 1, "land": "de", "is_admin": True}]
    assert outcome(list[Phone], stored, lambda old: [replace(old[0])]) == REFUSED


@pytest.mark.parametrize("first", ["id", "weight"])
def test_a_default_that_is_not_stored_does_not_identify_an_item(first):
    server = make_dataclass("Server", [(first, int, 0), ("host", str, ""), ("port", int, 80)])
    stored = [{"host": "a", "since": 1}, {"host": "b", "since": 2}]

    def kept(items, change):
        return outcome(list[server], items, change, since)

    def edit_copies(old):
        for each in (new := copy.deepcopy(old)):
            each.port = 443
        return new

    assert kept(stored, edit_copies) == REFUSED
    assert kept(stored, lambda old: [old[1], server(host="c")]) == REFUSED
    assert kept(stored[:1], lambda _: [server(host="c")]) == REFUSED
    assert kept(stored, lambda old: [replace(each) for each in old[::-1]]) == [2, 1]


@pytest.mark.parametrize("first", [{}, {"id": 0}])
def test_a_new_item_does_not_inherit_by_a_default_id_that_a_copy_shares(first):
    server = make_dataclass("Server", [("id", int, 0), ("host", str, ""), ("port", int, 80)])
    stored = [first | {"host": "a", "since": 1}, {"id": 0, "host": "b", "since": 2}]
    assert outcome(list[server], stored, lambda old: [replace(old[0]), server(host="c")]) == REFUSED


def test_a_stored_id_counts_even_if_it_equals_the_default():
    server = make_dataclass("Server", [("id", int, 0), ("host", str, "")])
    stored = [{"id": 0, "host": "a", "since": 1}, {"id": 1, "host": "b", "since": 2}]
    assert outcome(list[server], stored, lambda old: [replace(it, host="c") for it in old], since) == [1, 2]


def test_a_key_of_a_dict_that_is_called_id_does_not_identify_the_dict():
    column = make_dataclass("Column", [("width", int)])
    stored = {"id": {"width": 1}, "name": {"width": 2, "since": 1}}
    new = updated(dict[str, column], stored, lambda old: {"id": column(3), "name": replace(old["name"])})
    assert new == stored | {"id": {"width": 3}}


def test_a_new_dict_is_no_copy_of_a_removed_one_with_other_keys():
    class Row(TypedDict):
        age: int

    team = make_dataclass("Team", [("labels", dict[str, str]), ("now", list[Row]), ("past", list[Row])])
    stored = {"labels": {"a": "1"}, "now": [{"age": 1, "since": 1}], "past": []}
    assert updated(team, stored, lambda _: team({"a": "2"}, [], []))["now"] == []
    assert outcome(team, stored, lambda _: team({"a": "2"}, [], [{"age": 2}])) == REFUSED


def test_the_copy_of_a_dict_may_leave_out_objects():
    team = make_dataclass("Team", [("members", dict[str, TypedDict("Member", {"age": int}) | None])])
    stored = {"members": {"ann": {"age": 1, "since": 1}, "bob": {"age": 2, "since": 2}, "cy": None}}
    new = updated(team, stored, lambda old: team({"bob": dict(old.members["bob"])}))
    assert new == {"members": {"bob": stored["members"]["bob"]}}


def test_equal_content_counts_for_more_than_an_empty_id():
    server = make_dataclass("Server", [("id", str, ""), ("host", str, "")])
    stored = [{"host": "a", "since": 1}, {"id": "", "host": "b", "since": 2}]
    assert updated(list[server], stored, lambda old: [replace(old[0])])[0]["since"] == 1


@pytest.mark.parametrize(
    ("change", "kept"),
    [
        (copy.deepcopy, [0, 1, 2]),
        (lambda old: old[::-1], [2, 1, 0]),
        (lambda old: copy.deepcopy([old[1], old[0], old[2]]), [0, 1, 2]),
        (lambda old: [old[2], replace(old[1]), replace(old[0])], REFUSED),
        (lambda old: [old[1], replace(old[1])], REFUSED),
        (lambda old: [replace(old[0]), old[0]], REFUSED),
    ],
)
def test_copies_of_equal_items_inherit_only_if_all_are_in_their_places(change, kept):
    stored = [{"number": 1, "since": 0}, {"number": 1, "land": "de", "since": 1}, {"number": 2, "since": 2}]
    assert outcome(list[Phone], stored, change, since) == kept
