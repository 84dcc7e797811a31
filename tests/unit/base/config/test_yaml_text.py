"""Hand-written YAML: how values are converted to their setting's type, and errors with line numbers."""

import json

import pytest

from kvstore.base.config.errors import ConfigError
from kvstore.base.config.yaml_scalars import Checked, Expected
from kvstore.base.config.yaml_text import read_yaml


@pytest.mark.parametrize(
    ("expected", "text", "meant"),
    [
        (
            Expected.SETTING,
            "[yes, NO, 0100, 1_000, 0x10, 2027-01-31]",
            [True, False, 100, 1000, 16, "2027-01-31"],
        ),
        (Expected.TEXT, "[no, 01067, 1.10, 12:30, true, null]", ["no", "01067", "1.10", "12:30", True, None]),
        (Expected.SETTING, "[089, 1e3, -.5, 1.50, 12:30]", [89, 1000.0, -0.5, 1.5, "12:30"]),
        (Expected.TEXT, "[089, 1e3, -.5]", ["089", "1e3", "-.5"]),
        (Expected.ANY, "[se, 1.2.3, 12:30, 'no', !!str 089]", ["se", "1.2.3", "12:30", "no", "089"]),
        (Expected.ANY, "[7, -1.5, 1.0, 0.00001, 1.5e-07, True]", [7, -1.5, 1.0, 1e-5, 1.5e-7, True]),
        (Expected.ORDERED, "[9.90, +5, 10_000, 12:30, no]", [9.9, 5, 10_000, "12:30", "no"]),
        (Expected.SETTING, "{on: 1, 01: 2, =: =}", {"on": 1, "01": 2, "=": "="}),
        (Expected.SETTING, r'"\ud83d\ude00"', "😀"),
    ],
)
def test_a_value_is_read_by_what_is_expected_in_its_place(expected, text, meant):
    assert repr(read_yaml(text, "f", expected)) == repr(meant)


@pytest.mark.parametrize(
    ("expected", "text", "spelling"),
    [
        *((Expected.ANY, each, "false") for each in ("no", "NO", "Off")),
        *((Expected.ANY, each, "true") for each in ("yes", "ON")),
        (Expected.ANY, "1.10", "1.1"),
        (Expected.ANY, "+49", "49"),
        (Expected.ANY, "10_000", "10000"),
        (Expected.ANY, "0x10", "16"),
        *(
            (expected, *each)
            for expected in (Expected.ANY, Expected.ORDERED)
            for each in (("01067", "1067"), ("089", "89"), ("1e-07", "0.0000001"), ("-.5", "-0.5"))
        ),
    ],
)
@pytest.mark.parametrize("beside", ["", ", se", "] # YES, OFF ["])
def test_an_ambiguous_value_is_refused_with_spellings_that_are_not(expected, text, spelling, beside):
    with pytest.raises(ConfigError) as caught:
        read_yaml(f"a: [{text}{beside}]", "f", expected)
    advice = f"put it in quotes if it is text, or else write {spelling}"
    assert str(caught.value) == f"f: a[0]: line 1, column 5: '{text}' is ambiguous: {advice}"
    assert read_yaml(f'["{text}", {spelling}]', "f", expected) == [text, json.loads(spelling)]


def test_only_unquoted_text_is_checked():
    schema = Checked(Expected.ORDERED, lambda text: "is odd" if text == "x" else None)
    assert read_yaml("[y, 'x', 1.50, '\u201cx\u201d']", "f", schema) == ["y", "x", 1.5, "\u201cx\u201d"]
    with pytest.raises(ConfigError, match="'x' is odd, or put it in quotes"):
        read_yaml("[y, x]", "f", schema)


def test_an_alias_is_read_by_the_place_where_it_is_used():
    text = "a: &x [01067]\nb: *x\nc: {<<: [{d: 1, e: 1}, {d: 2, f: 2}], e: 3}"
    assert read_yaml(text, "f", {"b": Expected.TEXT}) == {
        "a": [1067],
        "b": ["01067"],
        "c": {"d": 1, "e": 3, "f": 2},
    }


@pytest.mark.slow
def test_many_documents_may_share_a_long_list():
    text = f"users: &u {list(range(10_000))}\n" + "".join(f"e{number}: *u\n" for number in range(100))
    assert len(read_yaml(text, "f")["e99"]) == 10_000


def repeated(first, template, times):
    lines = [f"a0: &a0 {first}"]
    lines += [f"a{n + 1}: &a{n + 1} " + template.replace("@", f"*a{n}") for n in range(times)]
    return "\n".join(lines)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (repeated("[x]", "[@, @, @, @, @, @, @, @, @]", 7), "line 8, column 5: its aliases stand for more"),
        (repeated("{k: x}", "{<<: [@, @]}", 21), "its aliases stand for more than 32 MiB"),
        (repeated("x" * 100_000, "[@, @, @, @, @, @, @, @, @]", 3), "line 4, column 5: its aliases"),
        (repeated("[x]", "[@]", 300), "values are nested more than 210 levels deep"),
        pytest.param(
            "a:\n  " + "[" * 5000,
            "line 2, column 212: values are nested more than 210 levels deep",
            marks=pytest.mark.slow,
        ),
        ("a: 1\nb: !!set {x}", "line 2, column 4: the tag"),
        ("a: !!int ''", "line 1, column 4: '' is not a valid int"),
        *(
            (f"a: {start}{'1' * 200_000}", "line 1, column 4: a number may have at most 1000 characters")
            for start in ("", "0x", "0.", "09", "1e")
        ),
        ("a: \u201cde\u201d", "begins with a curly quote"),
        ("\u201ca\u201d: de", "begins with a curly quote"),
        ('a: "\\ud800"', "line 1, column 4: '\\ud800' has half of a surrogate pair"),
        ("a: {<<: 1}", "<< takes mappings, found 1"),
        ('a: "open\nb: 1\nc: 2\n', "(while scanning a quoted scalar in line 1)"),
        ('"\\e[2J": .inf', "f: \\x1b[2J: expected a finite number, found inf in line 1"),
    ],
    ids=lambda value: value[:20],
)
def test_what_has_no_end_or_no_meaning_is_refused_with_its_line(text, message):
    with pytest.raises(ConfigError) as caught:
        read_yaml(text, "f")
    assert message in str(caught.value)


def test_a_word_may_begin_with_an_apostrophe():
    assert read_yaml("city: \u2019s-Gravenhage", "f") == {"city": "\u2019s-Gravenhage"}
