"""`kvctl auth enable` prints the token that it has made whenever the cluster may have stored it."""

import errno

import click
import pytest

from kvstore.cli.security.access import new_token
from kvstore.client import Client
from tests.support.interception import Answer, Drop, problem


def drop(seen):
    raise Drop


def on_puts(hook):
    return lambda seen: hook(seen) if seen.method == "PUT" else None


def is_admin(cluster, printed):
    with Client(*cluster.endpoints, token=printed.strip()) as kv:
        return kv.fetch("GET", "/v1/auth")["mode"] == "on"


@pytest.mark.parametrize(
    "in_place_of_the_answer",
    [
        drop,
        lambda _: problem(504, "outcome-unknown"),
        lambda _: Answer(200, {"mode": "on", "admins": ["admin"], "admin_made": False}),
    ],
    ids=["nothing", "timeout", "that of a retry"],
)
def test_a_lost_answer_does_not_lose_the_token(run, cluster, in_place_of_the_answer):
    cluster.after = on_puts(
        lambda seen: in_place_of_the_answer(seen) if seen.response.status == 200 else None
    )
    done = run("auth", "enable")
    assert (done.exit_code, is_admin(cluster, done.stdout)) == (0, True)


@pytest.mark.slow
def test_the_token_is_printed_if_the_outcome_stays_unknown(run, cluster):
    cluster.after = lambda seen: drop(seen) if cluster.requests("PUT", "/v1/auth") else None
    done = run("auth", "enable")
    cluster.after = None
    assert done.exit_code != 0
    assert ("keep the token" in done.stderr, "nothing was changed" in done.stderr) == (True, False)
    assert done.stderr.splitlines()[-1].startswith("next: repeat the command; if it has printed a token")
    assert is_admin(cluster, done.stdout)


def test_a_command_without_a_key_does_not_advise_reading_one_back(run, cluster):
    cluster.before = lambda _: problem(504, "outcome-unknown")
    done = run("auth", "disable", "--timeout", "50ms")
    assert (done.exit_code, done.stderr.splitlines()[-1][:17]) == (6, "next: see whether")


def test_the_token_is_printed_after_an_interruption(run, cluster, monkeypatch):
    def fetch(client, method, *more, fetch=Client.fetch):
        found = fetch(client, method, *more)
        if method == "PUT":
            raise KeyboardInterrupt
        return found

    monkeypatch.setattr(Client, "fetch", fetch)
    done = run("auth", "enable")
    assert (done.exit_code, is_admin(cluster, done.stdout)) == (130, True)


def test_the_token_goes_to_stderr_if_stdout_cannot_be_written(run, cluster, monkeypatch):
    def echo_or_fail(text=None, *more, echo=click.echo, **options):
        if not (more or options):
            raise BrokenPipeError(errno.EPIPE, "Broken pipe")
        echo(text, *more, **options)

    monkeypatch.setattr(click, "echo", echo_or_fail)
    monkeypatch.setattr("kvstore.cli.output.abandon", lambda: None)
    done = run("auth", "enable")
    assert (done.exit_code, is_admin(cluster, done.stderr.split()[-1])) == (1, True)


def test_no_token_is_printed_after_a_refusal_or_if_another_caller_was_first(run, cluster):
    def enable_first(_):
        cluster.before = None
        cluster.ask(
            "PUT", "/v1/auth", {"mode": "on", "admin": {"name": "admin", "tokens": new_token("admin")[1]}}
        )

    for hook in (lambda _: problem(409, "access-refused"), enable_first):
        cluster.before = on_puts(hook)
        done = run("auth", "enable")
        assert (done.exit_code != 0, done.stdout) == (True, "")


def test_observe_fails_if_it_would_open_the_store(run, monkeypatch):
    assert run("auth", "enable", "--observe").stderr == ""
    monkeypatch.setenv("KVCTL_TOKEN", run("auth", "enable").stdout)
    done = run("auth", "enable", "--observe")
    assert (done.exit_code, "kvctl auth disable" in done.stderr) == (7, True)
