"""`kvctl import` reads each layout in each encoding, and refuses other input in one message."""

import json
from base64 import b64encode
from io import BytesIO

import pytest

from kvstore.cli.keys import export, json_input

# In UTF-16, some of these contain the byte of a line feed.
VALUES = {"a": "YQ==", "Łódź": "5 € \u010a\u0a05\u2028 😀", "c/": "", "d": '[{"\n\ufeff'}
ITEMS = [{"key": key, "value": value} for key, value in VALUES.items()]
CONSUL = [
    {"key": key, "flags": 0, "value": b64encode(value.encode()).decode()} for key, value in VALUES.items()
]


def text_of(*values, **how):
    return "".join(json.dumps(each, ensure_ascii=False, **how) + "\n" for each in values)


LAYOUTS = {
    "lines": text_of(*ITEMS),
    "joined files": text_of(*ITEMS[:2]) + "\ufeff" + text_of(*ITEMS[2:]).rstrip(),
    "array": text_of(ITEMS),
    "indented arrays": "\n\n" + text_of([], ITEMS[:1], ITEMS[1:], indent=2),
    "indented objects": text_of(*ITEMS, indent=2),
    "wrapped lines": text_of(*ITEMS, separators=(",\n ", ":")),
    "consul": text_of(CONSUL, indent="\t"),
}


def stored(cluster):
    return {key.decode(): each.value.decode() for key, each in cluster.keys.items()}


@pytest.mark.parametrize(
    "encoding",
    [
        "utf-16-le",
        *(
            pytest.param(each, marks=pytest.mark.slow)
            for each in ("utf-8", "utf-16-be", "utf-32-le", "utf-32-be")
        ),
    ],
)
def test_every_layout_gives_the_same_keys(run, cluster, monkeypatch, encoding):
    monkeypatch.setattr(json_input, "_PIECE_BYTES", 7)
    for name, text in LAYOUTS.items():
        for saved in (text, "\ufeff" + text.replace("\n", "\r\n")):
            done = run("import", "-o", "json", stdin=saved.encode(encoding))
            assert (done.stderr, json.loads(done.stdout)["imported"], stored(cluster)) == ("", 4, VALUES), (
                name
            )


def test_other_input_gets_one_message_and_stores_nothing(run, cluster):
    for content, found in [
        (b"a,s3cret\n" * 2000, "none of the 2,000 lines"),
        (b"[section]\na = s3cret\n", "line 1: not JSON"),
        (text_of(*[{"name": "s3cret"}] * 50).encode(), "line 1: unknown field 'name'"),
        (text_of([{"Key": "s3cret"}] * 50, indent=1).encode(), "item 1: unknown field 'Key'"),
        (text_of([each | {"flags": "0"} for each in CONSUL]).encode(), "flags: expected a whole number"),
        (LAYOUTS["consul"].encode()[:-9], "incomplete"),
        ('[\n{"key": "é", "value": "s3cret"}]'.encode("latin-1"), "line 2 is not UTF-8"),
        (LAYOUTS["lines"].encode("utf-16")[:-1], "begins as UTF-16"),
        (bytes(512) + LAYOUTS["lines"].encode(), "begins as UTF-32"),
    ]:
        done = run("import", stdin=content)
        assert (done.exit_code, stored(cluster), found in done.stderr) == (1, {}, True), done.stderr
        assert len(done.stderr.splitlines()) <= 2
        assert "s3cret" not in done.stderr


def test_bad_first_lines_are_named_and_the_rest_is_stored(run, cluster):
    for first in (b"[INFO] start", b"[1]", b'{"key": "x",', b"\xff"):
        other_encoding = '{"key": "y", "value": "1"}'.encode("utf-16")
        done = run(
            "import", "-o", "json", stdin=b"\n".join((first, other_encoding, LAYOUTS["lines"].encode()))
        )
        assert [line[:7] for line in done.stderr.splitlines()[:2]] == ["line 1:", "line 2:"]
        assert (json.loads(done.stdout), stored(cluster)) == ({"imported": 4, "refused": 2}, VALUES)


def test_lines_behind_the_start_of_another_layout_are_refused_as_a_whole(run, cluster):
    for first in ("[\n", " [\r\n", "[{\n", "[\n{bad\n", "[] x\n", '{\n"key"\n'):
        done = run("import", stdin=(first + LAYOUTS["lines"]).encode())
        assert (done.exit_code, "not JSON" in done.stderr, "line" in done.stderr, stored(cluster)) == (
            1,
            True,
            True,
            {},
        )


def test_input_that_is_held_in_memory_has_a_limit(run, cluster, monkeypatch):
    monkeypatch.setattr(json_input, "BYTES_MAX", 50)
    done = run("import", stdin=LAYOUTS["array"].encode())
    assert (done.exit_code, "one prefix at a time" in done.stderr, stored(cluster)) == (1, True, {})


def test_the_items_of_an_array_are_numbered_and_lost_flags_are_reported(run, cluster):
    items = [CONSUL[0], CONSUL[1] | {"flags": 42}, CONSUL[2] | {"value": None}, CONSUL[3] | {"value": "?"}, 7]
    done = run("import", "--from-line", "2", "--format", "consul", stdin=text_of(items).encode())
    assert (done.exit_code, stored(cluster)) == (1, {key: VALUES[key] for key in ("Łódź", "c/")})
    for said in ("item 4: value: not base64", "item 5: expected an object", "flags of 1 key(s)"):
        assert said in done.stderr


def items_of(*values, **more):
    return [{"key": f"k{each}", "value": each, **more} for each in values]


@pytest.mark.parametrize(
    ("text", "format_", "exit_code", "values", "said"),
    [
        (text_of(*items_of("YQ==", "YWJj")), None, 0, {"YQ==", "YWJj"}, ""),
        (text_of(items_of("YQ==", "YWJj")), None, 0, {"YQ==", "YWJj"}, ""),
        (text_of(*items_of("YQ==", "YWJj")), "consul", 0, {"a", "abc"}, ""),
        (text_of(items_of("YQ==", "AAAA", flags=0)), None, 0, {"a", "\0\0\0"}, ""),
        (text_of(items_of("YQ==", "YWJj", "db.lan", flags=0)), None, 1, set(), "item 3 is not base64"),
        (text_of(items_of("5432", "db.lan", flags=7)), "kvctl", 0, {"5432", "db.lan"}, "flags of 2 key(s)"),
        (text_of(*items_of("5432", "true", flags=0)), None, 1, set(), "give --format"),
        (text_of(*items_of("YQ==", "Yg==", flags=0)), None, 1, set(), "give --format"),
        (text_of(*items_of("YQ==", flags=0), indent=1), None, 1, set(), "give --format"),
        (text_of(*items_of("x"), *items_of("YQ==", flags=0)), None, 1, {"x"}, "line 2: it has `flags`"),
        (text_of(*items_of("YQ==", flags=0)), "consul", 0, {"a"}, ""),
        (text_of(*items_of("YQ==", flags=0)), "kvctl", 0, {"YQ=="}, ""),
        (text_of(*items_of("x")), "etcd", 1, set(), "cannot read the output of etcdctl"),
    ],
    ids=range(13),
)
def test_the_shape_or_an_option_decides_the_format(run, cluster, text, format_, exit_code, values, said):
    done = run("import", *(["--format", format_] if format_ else []), stdin=text.encode())
    assert (done.exit_code, {*stored(cluster).values()}) == (exit_code, values)
    assert said in done.stderr if said else not done.stderr


@pytest.mark.parametrize("more", [{}, {"flags": 0}])
def test_only_a_beginning_is_read_before_the_first_line_is_stored(more):
    file = BytesIO(text_of(*items_of(*map(str, range(1000, 4000)), **more)).encode())
    next(export._input_of(json_input.start_of(file, 1000), file).items)
    assert len(file.readlines()) > 1900


@pytest.mark.parametrize(("from_line", "exit_code", "count"), [("2", 1, 0), ("3", 0, 1)])
def test_a_skipped_value_that_is_not_base64_stops_no_import(run, cluster, from_line, exit_code, count):
    text = text_of(items_of("true", "a b", "YQ==", flags=0))
    done = run("import", "--from-line", from_line, stdin=text.encode())
    assert (done.exit_code, len(stored(cluster))) == (exit_code, count)
