"""Hand-written YAML: how values are converted to their setting's type, and errors with line numbers."""

import pytest

from kvstore.base.config.errors import ConfigError
from kvstore.base.config.yaml_scalars import Expected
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
        (Expected.ANY, "[NO, no, 01067, 12:30, 9.90, 7]", ["NO", False, "01067", "12:30", 9.9, 7]),
        (Expected.ANY, "[YES, NO, ON, OFF]", [True, False, True, False]),
        (Expected.EQUAL, "[NO, 01067, 12:30]", ["NO", "01067", "12:30"]),
        (Expected.EQUAL, "[1.2.3, 1.10, no]", ["1.2.3", "1.10", "no"]),
        (Expected.EQUAL, "[7, 1.5, 10_000, true]", [7, 1.5, 10_000, True]),
        (Expected.ORDERED, "[9.90, 12:30, no]", [9.9, "12:30", "no"]),
        (Expected.SETTING, "{on: 1, 01: 2, =: =}", {"on": 1, "01": 2, "=": "="}),
        (Expected.SETTING, r'"\ud83d\ude00"', "😀"),
    ],
)
def test_a_value_is_read_by_what_is_expected_in_its_place(expected, text, meant):
    assert repr(read_yaml(text, "f", expected)) == repr(meant)


@pytest.mark.parametrize(
    ("expected", "text", "meant", "message"),
    [
        (
            Expected.EQUAL,
            "no",
            False,
            'f: a: line 1, column 4: no is read as false: write it like that, or "no"',
        ),
        (Expected.EQUAL, "[1.9, 1.10]", [1.9, 1.1], "f: a[1]: line 1, column 10: 1.10 is read as 1.1"),
        (Expected.EQUAL, "07", 7, 'or "07"'),
        (Expected.EQUAL, "+49", 49, 'or "+49"'),
        (Expected.EQUAL, "ON", "ON", 'ON is read as "ON": write it like that, or true'),
        (Expected.EQUAL, "[NO]", ["NO"], "or false"),
        (Expected.EQUAL, "12:30", "12:30", "or 750"),
        (
            Expected.EQUAL,
            "[01067, 10115]",
            ["01067", 10115],
            "10115 is a number among codes with leading zeros",
        ),
        (Expected.ORDERED, "010", 10, "010 is read as 10"),
        (Expected.SETTING, "010", 10, "010 is read as 10"),
    ],
)
def test_an_ambiguous_value_gets_a_warning_with_both_spellings(expected, text, meant, message):
    warnings = []
    assert repr(read_yaml(f"a: {text}", "f", expected, warnings.append)) == repr({"a": meant})
    assert message in warnings[-1]


def test_a_code_among_text_needs_no_warning():
    assert read_yaml("[SE, NO]", "f", Expected.EQUAL, pytest.fail) == ["SE", "NO"]


@pytest.mark.parametrize(("word", "meant"), [("yes", True), ("Yes", True), ("on", True), ("off", False)])
def test_a_boolean_that_is_no_code_stays_one_in_a_condition(word, meant):
    warnings = []
    assert read_yaml(f"a: {word}", "f", Expected.EQUAL, warn=warnings.append) == {"a": meant}
    [warning] = warnings
    assert f"{word} is read as {str(meant).lower()}" in warning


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
        ("a: 0x" + "f" * 5000, "line 1, column 4: "),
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
