"""kvctl limit: managing policies by name, and running checks."""

import json
from typing import Any

from tests.support.live_cluster import LiveCluster
from tests.unit.cli.conftest import Run

POLICIES = b"""
api: {by: user, rate: 100/minute}
login: {by: ip, rate: 5, period: minute, endpoints: [POST /login]}
"""


def rows(output: str) -> dict[str, Any]:
    return {row["policy"]: row for row in json.loads(output)["policies"]}


def test_apply_writes_what_differs_and_shows_how(run: Run, cluster: LiveCluster) -> None:
    dry = run("limit", "apply", "-", "--dry-run", "-o", "json", stdin=POLICIES)
    assert dry.exit_code == 0, dry.stderr
    assert [row["change"] for row in rows(dry.stdout).values()] == ["new", "new"]
    assert b"_limits/api" not in cluster.keys
    assert run("limit", "apply", "-", stdin=POLICIES).exit_code == 0
    changed = run("limit", "apply", "-", stdin=POLICIES.replace(b"100", b"200"))
    lines = [line.split(maxsplit=2) for line in changed.stdout.splitlines()]
    assert lines == [
        ["POLICY", "CHANGE", "DIFFERENCE"],
        ["api", "changed", "rate: 100 → 200"],
        ["login", "same", "-"],
    ]
    assert json.loads(run("limit", "get", "api", "-o", "json").stdout)["rate"] == 200


def test_a_bad_file_changes_nothing_and_names_the_field(run: Run, cluster: LiveCluster) -> None:
    for text, named in (
        (POLICIES + b"x: {by: user}", "x.rate"),
        (b"api: [", "-:"),
        (b"api", "policies by name"),
    ):
        refused = run("limit", "apply", "-", stdin=text)
        assert refused.exit_code == 2
        assert named in refused.stderr
    assert b"_limits/api" not in cluster.keys


def test_a_shadow_policy_is_marked_and_its_opinion_is_shown(run: Run) -> None:
    run("limit", "apply", "-", stdin=b"tried: {by: user, rate: 0, shadow: true}")
    header, row = run("limit", "ls", "-o", "table").stdout.splitlines()
    assert (header.split()[-1], row.split()[-1]) == ("SHADOW", "yes")
    checked = run("limit", "check", "--user", "ann", "-o", "table")
    assert (checked.exit_code, "would refuse" in checked.stdout) == (0, True)


def test_policies_are_listed_and_removed(run: Run) -> None:
    run("limit", "apply", "-", stdin=POLICIES)
    assert [line.split()[0] for line in run("limit", "ls").stdout.splitlines()] == ["POLICY", "api", "login"]
    assert run("limit", "rm", "api").exit_code == 0
    assert run("limit", "rm", "api").exit_code == 3
    assert run("limit", "get", "api").exit_code == 3


def test_a_check_exits_4_when_it_is_refused(run: Run) -> None:
    run("limit", "apply", "-", stdin=b"api: {by: user, rate: 1/minute}")
    assert run("limit", "check", "--user", "ann").exit_code == 0
    assert run("limit", "check", "--user", "ann").exit_code == 4
    assert (
        json.loads(run("limit", "peek", "api", "user:ann", "-o", "json").stdout)["limits"][0]["remaining"]
        == 0
    )
    assert run("limit", "reset", "api", "user:ann").exit_code == 0
    assert run("limit", "check", "--user", "ann").exit_code == 0
    assert run("limit", "check", "--ip", "nowhere").exit_code == 2


def test_of_a_policy_that_does_not_exist_nothing_is_left_or_forgotten(run):
    for command in ("peek", "reset"):
        found = run("limit", command, "nope", "user:ann")
        assert (found.exit_code, found.stderr) == (3, "kvctl: policy not found: nope\n")


def test_a_rate_of_none_is_shown_as_it_is_written(run):
    run("limit", "apply", "-", stdin=b'x: {by: user, rate: 5/minute, rates: {"user:bob": none}}')
    assert "user:bob=none" in run("limit", "get", "x").stdout


def test_apply_refuses_a_pattern_that_cannot_match(run: Run) -> None:
    refused = run("limit", "apply", "-", stdin=b'p: {by: ip, rate: 1/hour, endpoints: ["/users/<int:id>"]}')
    assert refused.exit_code == 2
    assert "p.endpoints: '/users/<int:id>' cannot match" in refused.stderr
    assert "write {name} or *" in refused.stderr


def test_a_rate_with_a_leading_zero_is_not_octal(run: Run, cluster: LiveCluster) -> None:
    run("limit", "apply", "-", stdin=b"007: {by: user, rate: 0100, period: minute}")
    assert cluster.ask("GET", "/v1/limits/policies/007")["rate"] == 100


def test_text_of_a_policy_does_not_control_the_terminal(run: Run) -> None:
    text = rb'p: {by: user, rate: 1/s, rates: {"user:\e]0;a\a": 2}}'
    for words in (("apply", "-"), ("get", "p")):
        assert "user:\\x1b]0;a\\x07" in run("limit", *words, stdin=text).stdout
