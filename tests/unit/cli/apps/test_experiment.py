"""kvctl experiment: managing experiments by name, and showing a user's variant."""

import json

import pytest

from tests.support.live_cluster import LiveCluster, change_before_put, problem
from tests.support.shares import few_rows
from tests.unit.cli.conftest import Run

BUTTON = b"button: {variants: {old: 0, green: {weight: 1, value: 7}}, target: {age: {ge: 18}}}"


def test_experiments_are_applied_listed_and_removed(run: Run, cluster: LiveCluster) -> None:
    assert run("experiment", "apply", "-", "--dry-run", stdin=BUTTON).exit_code == 0
    assert b"_experiments/button" not in cluster.keys
    assert run("experiment", "apply", "-", stdin=BUTTON).exit_code == 0
    again = run("experiment", "apply", "-", "-o", "json", stdin=BUTTON)
    assert [row["change"] for row in json.loads(again.stdout)["experiments"]] == ["same"]
    assert "button" in run("experiment", "ls").stdout
    assert json.loads(run("experiment", "get", "button", "-o", "json").stdout)["traffic"] == "100%"
    assert run("experiment", "rm", "button").exit_code == 0
    assert run("experiment", "get", "button").exit_code == 3


def test_eval_reports_what_a_user_gets(run: Run) -> None:
    run("experiment", "apply", "-", stdin=BUTTON)
    for age, expected in (("18", ["green", 7, "split"]), ("17", ["old", "old", "target"])):
        shown = run("experiment", "eval", "button", "ann", f"age={age}", "-o", "json")
        assert list(json.loads(shown.stdout).values()) == expected
    assert run("experiment", "eval", "none", "ann").exit_code == 3
    assert run("experiment", "eval", "button", "ann", "age").exit_code == 2


@pytest.mark.parametrize(
    ("text", "named"),
    few_rows(
        [
            (b"button: {variants: {true: 1}}", "button.variants: expected names as keys, found True"),
            (b"button: {variants: {a: 1}, traffic: 7}", "button.traffic must be a share"),
            (
                b"e: {variants: {a: 1, b: 1}, traffic: 1%, hash: fnv1a-mod100}",
                "e.traffic: fnv1a-mod100 gives",
            ),
            (b"e: {variants: {a: 1}, target: {user: {lt: 500}}}", "e.target.user.lt must be text"),
            (b"e:\n variants: {a: 1}\n traffic:\n", "e.traffic: has no value"),
            (b'e: {"\\e[2J": 1}', "e.\\x1b[2J: no such field"),
            (b"e: {variants: {a: 1}, traffic: " + b"9" * 400 + b"}", "e.traffic must be a share"),
            (b"button", "experiments by name"),
            (b"a b: {variants: {x: 1}}", "a name must have"),
        ],
        5,
    ),
)
def test_a_bad_file_names_what_is_wrong(run: Run, text: bytes, named: str) -> None:
    refused = run("experiment", "apply", "-", stdin=text)
    assert refused.exit_code == 2
    assert named in refused.stderr


def evaluated(run: Run, *words: str) -> dict[str, object]:
    return json.loads(run("experiment", "eval", "e", *words, "-o", "json").stdout)


@pytest.mark.parametrize(
    ("target", "who"),
    few_rows(
        [
            ("country: {not_in: ['NO']}", ("ann", "country=NO")),
            ("customer: {not_in: [7]}", ("ann", 'customer="7"')),
            ("zip: {ne: '01067'}", ("ann", "zip=01067")),
            ("since: {lt: 2027-01-31}", ("ann", "since=2027-02-01")),
            ("user: {not_in: [101, 007]}", ("101",)),
            ("user: {not_in: [101, 007]}", ("007",)),
        ],
        6,
    ),
)
def test_a_target_means_the_text_that_was_written(run: Run, target: str, who) -> None:
    text = f"e: {{variants: {{a: 1}}, target: {{{target}}}}}"
    assert run("experiment", "apply", "-", stdin=text.encode()).exit_code == 0
    assert evaluated(run, *who)["reason"] == "target"


def test_names_and_values_of_variants_are_kept_as_written(run: Run) -> None:
    text = b"e: {variants: {on: {weight: 1, value: {until: 2027-01-31, zip: '01067', new: true}}, off: 0}}"
    applied = run("experiment", "apply", "-", stdin=text)
    assert (applied.exit_code, applied.stderr) == (0, "")
    found = evaluated(run, "ann")
    assert (found["name"], found["value"]) == ("on", {"until": "2027-01-31", "zip": "01067", "new": True})


@pytest.mark.parametrize(
    ("before", "after", "shown"),
    few_rows(
        [
            ("variants: {a: 1, b: 1}", "variants: {b: 1, a: 1}", "a=1, b=1 → b=1, a=1 (another order)"),
            ("variants: {a: {weight: 1, value: 1}}", "variants: {a: {weight: 1, value: true}}", "changed"),
            (
                "variants: {a: {weight: 1, value: 1}}",
                "variants: {a: {weight: 1, value: '1'}}",
                '"value": "1"',
            ),
            (
                "variants: {a: 1}, target: {b: {eq: 0}}",
                "variants: {a: 1}, target: {b: {eq: false}}",
                "changed",
            ),
            (
                "variants: {a: 1}, target: {b: {ge: 1, le: 2}}",
                "target: {b: {le: 2, ge: 1}}, variants: {a: 1}",
                "same",
            ),
        ],
        5,
    ),
)
def test_apply_shows_every_difference_that_matters(
    run: Run, cluster: LiveCluster, before: str, after: str, shown: str
) -> None:
    run("experiment", "apply", "-", stdin=f"e: {{{before}}}".encode())
    stored = cluster.keys[b"_experiments/e"].value
    assert shown in run("experiment", "apply", "-", stdin=f"e: {{{after}}}".encode()).stdout
    assert (cluster.keys[b"_experiments/e"].value == stored) == (shown == "same")


def test_apply_shows_the_rules_apart(run: Run) -> None:
    text = b"e: {enabled: true, target: [{plan: {eq: pro}, age: {ge: 18}}, {plan: {eq: free}}]}"
    shown = run("experiment", "apply", "-", "--dry-run", stdin=text).stdout
    assert "target: (plan=eq=pro, age=ge=18) or (plan=eq=free)" in shown


def test_an_apply_that_ends_halfway_says_what_it_has_written(run: Run) -> None:
    deep = "[" * 150 + "]" * 150
    text = f"first: {{variants: {{a: 1}}}}\nsecond: {{variants: {{a: {{weight: 1, value: {deep}}}}}}}"
    refused = run("experiment", "apply", "-", stdin=text.encode())
    assert refused.exit_code == 2
    assert "first" in refused.stdout
    assert "experiment second: the experiment has 153 levels" in refused.stderr


@pytest.mark.parametrize(
    ("operator", "text", "problem"),
    few_rows(
        [
            ("ne", "ON", "is ambiguous"),
            ("eq", "9.90", "is ambiguous"),
            ("ne", "31/01/2027", "is not compared as a date"),
            ("ne", "\u201cde\u201d", "begins with a curly quote"),
        ],
        2,
    ),
)
def test_a_doubtful_value_is_applied_only_in_quotes(
    run: Run, cluster: LiveCluster, operator, text, problem
) -> None:
    start = f"fine: {{enabled: true}}\ne:\n enabled: true\n target:\n  total:\n   {operator}: "
    refused = run("experiment", "apply", "-", stdin=f"{start}{text}".encode())
    assert (refused.exit_code, cluster.keys) == (2, {})
    assert f"e.target.total.{operator}: line 6, column 8: '{text}' {problem}" in refused.stderr
    assert run("experiment", "apply", "-", stdin=f"{start}'{text}'".encode()).exit_code == 0
    assert cluster.ask("GET", "/v1/experiments/e")["target"] == {"total": {operator: text}}


@pytest.mark.parametrize("quote", ["", "'"])
@pytest.mark.parametrize(
    ("text", "problem"),
    [("1,200", "as a number"), ("31/01/2027", "as a date"), ("2027-31-01", "does not exist")],
)
def test_a_misspelt_bound_is_refused_also_in_quotes(run: Run, cluster: LiveCluster, text, problem, quote):
    file = f"e:\n enabled: true\n target:\n  total:\n   lt: {quote}{text}{quote}"
    refused = run("experiment", "apply", "-", stdin=file.encode())
    assert (refused.exit_code, cluster.keys, problem in refused.stderr) == (2, {}, True)


def test_a_value_that_a_comment_has_swallowed_is_refused(run: Run) -> None:
    file = "e:\n variants:\n  a:\n   weight: 1\n   value: "
    assert "has no value" in run("experiment", "apply", "-", stdin=f"{file}#0a0".encode()).stderr
    assert run("experiment", "apply", "-", stdin=f"{file}null".encode()).exit_code == 0


@pytest.mark.slow
@pytest.mark.parametrize("form", ["table", "json"])
def test_text_of_an_experiment_does_not_control_the_terminal(run: Run, form: str) -> None:
    text = rb'e: {variants: {"\e]0;a\a": {weight: 1, value: "\x9b2J"}}, target: {"\e]0;b\a": {ne: "\r"}}}'
    for words in (("apply", "-"), ("ls",), ("get", "e"), ("eval", "e", "ann")):
        shown = run("experiment", *words, "-o", form, stdin=text).stdout
        assert "]0;a" in shown
        assert shown.replace("\n", "").isprintable()


def test_a_flag_is_switched_off_and_on_and_keeps_its_fields(run: Run) -> None:
    text = b"e: {enabled: on, force: {on: [007]}, target: [{plan: {eq: pro}}, {app: {version_ge: 2.10}}]}"
    assert run("experiment", "apply", "-", stdin=text).exit_code == 0
    assert run("experiment", "off", "e").exit_code == 0
    assert evaluated(run, "007") == {"name": "off", "value": False, "reason": "off"}
    assert run("experiment", "on", "e").exit_code == 0
    assert "same" in run("experiment", "apply", "-", stdin=text).stdout
    cases = (["007"], ["ann", "app=2.10"], ["ann", "app=2.9"], ["--no-user", "plan=pro"], [])
    reasons = [evaluated(run, *words)["reason"] for words in cases]
    assert reasons == ["forced", "split", "target", "match", "target"]
    refused = run("experiment", "eval", "e", "plan=pro")
    assert (refused.exit_code, "give --no-user" in refused.stderr) == (2, True)
    assert "target" in run("experiment", "eval", "e", "--", "plan=pro").stdout
    assert run("experiment", "off", "none").exit_code == 3


@pytest.mark.parametrize("fields", ["enabled: true", "variants: {old: 0, new: 1}"])
def test_only_the_switch_turns_on_what_is_off(run: Run, cluster: LiveCluster, fields: str) -> None:
    run("experiment", "apply", "-", stdin=f"e: {{{fields}}}".encode())
    run("experiment", "off", "e")
    for traffic, options, change in (
        ("100%", ["-q"], "same"),
        ("50%", ["--dry-run"], "changed"),
        ("50%", [], "changed"),
    ):
        text = f"e: {{{fields}, traffic: {traffic}}}".encode()
        done = run("experiment", "apply", "-", "-o", "json", *options, stdin=text)
        [row] = json.loads(done.stdout)["experiments"]
        assert (done.exit_code, row["change"], "enabled" in row["difference"]) == (0, change, False)
        assert "stays off until you run: kvctl experiment on e" in done.stderr
        assert evaluated(run, "ann")["reason"] == "off"
    run("experiment", "on", "e")
    stored = cluster.ask("GET", "/v1/experiments/e")
    assert (stored["enabled"], stored["traffic"]) == (True, "50%")


def test_a_file_can_switch_off_and_does_not_undo_a_simultaneous_switch(
    run: Run, cluster: LiveCluster
) -> None:
    for name in "ab":
        cluster.ask("PUT", f"/v1/experiments/{name}", {"enabled": True})
    change_before_put(cluster, "/v1/experiments/b", {"enabled": False})
    done = run("experiment", "apply", "-", stdin=b"a: {enabled: false}\nb: {enabled: true, traffic: 20%}")
    assert (done.exit_code, done.stderr.count("stays off")) == (0, 1)
    stored = cluster.ask("GET", "/v1/experiments")["experiments"].values()
    assert [(each["enabled"], each["traffic"]) for each in stored] == [(False, "100%"), (False, "20%")]


def test_an_exported_flag_can_be_imported(run: Run) -> None:
    run("experiment", "apply", "-", stdin=b"e: {enabled: true, force: {off: [ann]}}")
    exported = run("export", "_experiments/").stdout
    run("experiment", "rm", "e")
    assert run("import", stdin=exported.encode()).exit_code == 0
    assert evaluated(run, "ann")["reason"] == "forced"


def test_the_switch_does_not_undo_a_simultaneous_change(run: Run, cluster: LiveCluster) -> None:
    path = "/v1/experiments/e"
    cluster.ask("PUT", path, {"enabled": True})
    change_before_put(cluster, path, {"enabled": True, "traffic": "20%"})
    assert run("experiment", "off", "e").exit_code == 0
    stored = cluster.ask("GET", path)
    assert (stored["enabled"], stored["traffic"]) == (False, "20%")


def test_the_switch_gives_up_if_every_write_conflicts(run: Run, cluster: LiveCluster) -> None:
    cluster.ask("PUT", "/v1/experiments/e", {"enabled": True})
    cluster.before = lambda seen: problem(412, "precondition-failed") if seen.method == "PUT" else None
    refused = run("experiment", "off", "e")
    assert (refused.exit_code, "was not written" in refused.stderr) == (4, True)
