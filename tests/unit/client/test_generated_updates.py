"""The rule of docs/guides/typed.md, for generated types, values and edits.

Each stored object has a unique `serial`, and an unknown field `mark` with the same number. An edit notes the
serials that must lose their mark, and whether it must be refused. All others must keep their own."""

import copy
import json
from dataclasses import make_dataclass
from itertools import count
from random import Random
from typing import NamedTuple

import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

from kvstore.client import typed_json
from kvstore.client.typed_json import InvalidValue, JsonCodec

IDS = ("id", "Id", "ID")
MAKERS = {
    "dataclass": lambda name, fields: make_dataclass(name, fields.items()),
    "struct": lambda name, fields: msgspec.defstruct(name, fields.items()),
    "pydantic": lambda name, fields: pydantic.create_model(name, **{k: (v, ...) for k, v in fields.items()}),
}


class Model(NamedTuple):
    form: str
    kind: object
    inner: Model | None
    id: str | None = None


def fields_of(value):
    return (
        msgspec.structs.asdict(value)
        if isinstance(value, msgspec.Struct)
        else getattr(value, "__dict__", value)
    )


def assign(value, name, new):
    (dict.__setitem__ if isinstance(value, dict) else setattr)(value, name, new)


def marks_in(stored):
    if isinstance(stored, dict) and "serial" in stored:
        yield stored["serial"], stored.get("mark")
    for each in stored.values() if isinstance(stored, dict) else stored if isinstance(stored, list) else ():
        yield from marks_in(each)


class Trial:
    def __init__(self, seed, make):
        self.rng, self.make, self.numbers, self.lost = Random(seed), make, count(1), set()
        self.is_careless = self.is_refused = self.has_new_id = self.has_removed = False

    def model(self, depth, form=None):
        form = form or self.rng.choice(("class", "TypedDict", *("dict", "list") * depth))
        inner = self.model(depth - 1) if depth else None
        if form in ("dict", "list"):
            return Model(form, dict[str, inner.kind] if form == "dict" else list[inner.kind], inner)
        name = self.rng.choice((None, *IDS))
        fields = {"serial": int, "size": int} | ({name: int | list[int] | None} if name else {})
        fields |= {"inner": inner.kind | None} if inner else {}
        return Model(form, (self.make if form == "class" else TypedDict)(f"M{depth}", fields), inner, name)

    def stored(self, model):
        if model.form == "dict":
            return {key: self.stored(model.inner) for key in self.rng.sample((*IDS, "_id", "name", "FR"), 2)}
        if model.form == "list":
            return [self.stored(model.inner) for _ in range(self.rng.randint(1, 3))]
        serial = next(self.numbers)
        found = {"serial": serial, "size": 0, "mark": serial}
        found |= {model.id: self.rng.choice((None, serial, [serial]))} if model.id else {}
        return found | ({"inner": self.stored(model.inner)} if model.inner else {})

    def edit(self, model, value, is_lost=False, place="field"):
        """`place` is "root", "field", or "elsewhere". With `is_lost`, the enclosing object is another one."""
        rng, is_object = self.rng, model.form in ("class", "TypedDict")
        old_id = model.id and fields_of(value)[model.id]
        is_recognised = place == "root" or old_id or (place == "field" and not is_object)
        if is_copy := (is_recognised or (is_object and self.is_careless)) and rng.random() < 0.4:
            value = copy.copy(value)
        if model.form == "list":
            items = rng.choice((value, rng.sample(value, rng.randint(1, len(value)))))
            self.has_removed |= len(items) < len(value)
            value[:] = [self.edit(model.inner, each, is_lost, "elsewhere") for each in items]
            return value
        is_lost = is_lost and is_copy
        if model.form == "dict":
            if rng.random() < 0.15:
                value["moved"] = value.pop(rng.choice([*value]))
            for key, each in value.items():
                value[key] = self.edit(model.inner, each, is_lost, "elsewhere" if key == "moved" else "field")
        else:
            assign(value, "size", rng.randint(0, 1))
            if is_copy and not is_recognised:
                assign(value, "size", 2)
                self.is_refused |= not is_lost
            if model.id and rng.random() < 0.3:
                assign(value, model.id, next(self.numbers))
                is_lost, self.has_new_id = is_lost or old_id is not None, True
            if is_lost:
                self.lost.add(fields_of(value)["serial"])
            if model.inner:
                assign(value, "inner", self.edit(model.inner, fields_of(value)["inner"], is_lost))
        return value


@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(12, 150), marks=pytest.mark.slow)])
@pytest.mark.parametrize("library", MAKERS)
def test_exactly_the_objects_that_continue_a_stored_one_keep_its_fields(library, seeds):
    for seed in seeds:
        trial = Trial(seed, MAKERS[library])
        model = trial.model(3, "class" if library == "pydantic" else None)
        codec = JsonCodec(model.kind)
        for _ in range(5):
            stored = json.dumps(trial.stored(model)).encode()
            rewrite = codec.rewriter(stored, old := codec.decode(stored))
            trial.is_careless = trial.rng.random() < 0.3
            trial.is_refused = trial.has_new_id = trial.has_removed = False
            new = trial.edit(model, old, place="root")
            try:
                marks = dict(marks_in(json.loads(rewrite(new))))
            except InvalidValue:
                # An object with a new id may also be the copy of a removed one that had none.
                assert trial.is_refused or (trial.has_new_id and trial.has_removed), seed
                continue
            assert not trial.is_refused, seed
            assert marks == {serial: None if serial in trial.lost else serial for serial in marks}, seed


@pytest.mark.parametrize(("stored", "is_kept"), [(b'{"mark":1}', True), (b'{"id":0,"mark":1}', False)])
def test_the_default_of_an_id_is_no_id(stored, is_kept):
    codec = JsonCodec(make_dataclass("Draft", [("id", int, 0)]))
    rewrite = codec.rewriter(stored, draft := codec.decode(stored))
    draft.id = 7
    assert (b"mark" in rewrite(draft)) == is_kept


def test_the_numbers_of_a_list_are_not_matched_one_by_one(monkeypatch):
    codec, nodes, node = JsonCodec(make_dataclass("Series", [("points", list[int])])), [], typed_json.Node
    monkeypatch.setattr(typed_json, "Node", lambda *fields: nodes.append(fields) or node(*fields))
    stored = json.dumps({"points": [*range(1000)], "mark": 1}).encode()
    old = codec.decode(stored)
    assert json.loads(codec.rewriter(stored, old)(old)) == json.loads(stored)
    assert len(nodes) == 4


Inner = msgspec.defstruct("Inner", [])
Row = msgspec.defstruct("Row", [("id", str), ("inner", Inner), ("note", str)])


@pytest.mark.parametrize("row", [Row, dict[str, str | Inner]])
def test_an_empty_id_or_that_of_a_mapping_does_not_identify_an_edited_copy(row):
    codec, rows = JsonCodec(list[row]), [{"id": each, "inner": {"x": each}, "note": ""} for each in ("", "a")]
    stored, wanted = msgspec.json.encode(rows), [each | {"note": "new"} for each in reversed(rows)]
    encode = codec.rewriter(stored, codec.decode(stored))
    with pytest.raises(InvalidValue, match=r"`\$\[\d\]\.inner` has \['x'\]"):
        encode(msgspec.convert(wanted, list[row]))
