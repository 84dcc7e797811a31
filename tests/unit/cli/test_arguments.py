"""Distinguishing options from arguments that only look like options."""

import click
import pytest

from kvstore.cli.arguments import options_first

OPTIONS = [
    click.Option(["--ttl"]), click.Option(["-n", "--limit"]), click.Option(["-q", "--quiet"], is_flag=True),
]  # fmt: skip


@pytest.mark.parametrize(
    ("typed", "first", "rest"),
    [
        ("k v", "", "k v"),
        ("k -5", "", "k -5"),
        ("k -----BEGIN", "", "k -----BEGIN"),
        ("k ---", "", "k ---"),
        ("k -Xmx2g", "", "k -Xmx2g"),
        ("- @f", "", "- @f"),
        ("k --ttl 5s v", "--ttl 5s", "k v"),
        ("k --ttl=5s v -q", "--ttl=5s -q", "k v"),
        ("k --ttl -5 v", "--ttl -5", "k v"),
        ("-n 5 k", "-n 5", "k"),
        ("-n5 k", "-n5", "k"),
        ("-qn 5 k", "-qn 5", "k"),
        ("k --tttl 5s", "--tttl", "k 5s"),
        ("k -x", "-x", "k"),
        ("-q -- -q -- --ttl", "-q", "-q -- --ttl"),
    ],
)
def test_options_come_first_and_the_rest_keeps_its_order(typed: str, first: str, rest: str) -> None:
    assert options_first(typed.split(), OPTIONS) == [*first.split(), "--", *rest.split()]


@pytest.mark.parametrize(
    "value", ["--- # YAML\nport: 80", "-n 5", "-Xmx2g -Xms1g", "- a\n- b", "--a b", "-", ""]
)
def test_what_has_blanks_or_no_name_is_a_value(value: str) -> None:
    assert options_first(["k", value], OPTIONS) == ["--", "k", value]


def test_a_named_option_may_have_a_value_with_blanks() -> None:
    assert options_first(["--ttl=a b", "k"], OPTIONS) == ["--ttl=a b", "--", "k"]


def test_an_option_without_its_value_is_left_to_click() -> None:
    assert options_first(["k", "--ttl"], OPTIONS) == ["k", "--ttl"]
