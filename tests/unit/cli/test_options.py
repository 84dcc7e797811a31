"""No option or argument is silently dropped or misread."""

from pathlib import Path

import pytest

from tests.support.live_cluster import LiveCluster
from tests.support.shares import few, few_rows
from tests.unit.cli.conftest import Run


@pytest.mark.parametrize(
    ("typed", "named"),
    [
        ("del --prefix a --prefix=b --yes", "--prefix"),
        ("put k --ttl 1s v --ttl 1h", "--ttl"),
        ("ls -n1 --limit 2", "--limit"),
        ("ls -rn 1 -n 2", "--limit"),
        ("shard transfer 0 --to n1 --to n2", "--to"),
    ],
)
def test_a_second_value_of_an_option_is_refused(
    run: Run, cluster: LiveCluster, typed: str, named: str
) -> None:
    refused = run(*typed.split())
    assert (refused.exit_code, cluster.seen) == (2, [])
    assert f"{named} is given more than once" in refused.stderr


@pytest.mark.parametrize(
    ("typed", "warning"),
    few_rows(
        [
            ("-o raw -o json ls", "--output is given more than once"),
            ("ls --timeout 9s --timeout 8s", "--timeout is given more than once"),
            ("ls --count --limit 1", "--limit has no effect"),
            ("elect boss --wait 5s", "--wait has no effect"),
            ("watch k --prev --idle 10ms", "--prev has no effect"),
            ("backup restore --abort --rate 1", "--rate has no effect"),
            ("-o json user add ann", "--output has no effect"),
            ("shard ls --leader n9", "there is no node n9"),
        ],
        5,
    ),
)
def test_what_does_not_do_what_it_seems_to_gets_a_warning(run: Run, typed: str, warning: str) -> None:
    assert warning in run(*typed.split()).stderr


@pytest.mark.parametrize(
    ("typed", "problem"),
    [
        ("import --from-line 7", "beyond the input"),
        ("lock job true -q", "-q may be an option of kvctl or of CMD: put -- before CMD"),
        ("elect boss -- echo true", "VALUE is missing"),
    ],
)
def test_what_would_do_something_else_than_it_seems_to_is_refused(run: Run, typed: str, problem: str) -> None:
    refused = run(*typed.split())
    assert (refused.exit_code, problem in refused.stderr) == (2, True)


def test_the_value_of_elect_may_follow_the_dashes_if_an_option_says_what_it_is(run: Run) -> None:
    assert (
        run("elect", "boss", "--text", "--", "@ann", "sh", "-c", 'test "$KVCTL_VALUE" = @ann').exit_code == 0
    )


@pytest.mark.parametrize(
    "typed",
    few(
        [
            "put k v --ttl 5s --ttl=5s",
            "put -- --ttl --ttl",
            "-o json ls -o raw -q -q",
            "txn --if k.version=0 --if j.version=0",
            "lock job --ttl 5s -- true -q",
            "lock --ttl 5s job true",
            "elect boss me -- true",
            "elect boss -- -me true",
        ],
        2,
    ),
)
def test_what_is_clear_gets_no_warning(run: Run, typed: str) -> None:
    done = run(*typed.split())
    assert (done.exit_code, done.stderr) == (0, "")


@pytest.mark.parametrize(
    "words",
    few(
        [
            ("txn", "--then", "put k v --ttl 1s --ttl 1h"),
            ("backup", "create", "b", "--rate", "nan"),
            ("user", "rm", "\udcff"),
            ("cert", "ca", "--force", "--cluster", "x" * 100),
            ("cert", "node", "n1", "--host", "a,b"),
            ("cert", "node", "n1", "--host", "10.0.0.1:7401"),
        ],
        2,
    ),
)
def test_an_odd_argument_is_wrong_usage(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, words: tuple[str, ...]
) -> None:
    monkeypatch.chdir(tmp_path)
    run("cert", "ca", "--cluster", "demo")
    assert run(*words).exit_code == 2
