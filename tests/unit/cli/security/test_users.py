"""`kvctl user`: a name never passes its rights to the wrong holder."""

import json
import ssl

import pytest

from kvstore.base.tls.certificates import client_context, load_authorities, load_chain
from kvstore.client import Client
from kvstore.errors import Unauthenticated
from kvstore.rules.access.tokens import id_of
from tests.support.certificates import Certificates
from tests.support.kvctl import run_kvctl
from tests.support.live_cluster import LiveCluster


def user(run, name):
    users = json.loads(run("user", "ls", "-o", "json").stdout)["users"]
    return next(each for each in users if each["user"] == name)


def test_add_refuses_a_taken_name_with_other_roles_and_set_changes_them(run):
    for role in ("shop", "payroll"):
        run("role", "set", role, f"read {role}/")
    assert [run("user", "add", "app", "--role", "shop").exit_code for _ in range(2)] == [0, 0]
    before = user(run, "app")
    refused = run("user", "add", "app", "--role", "payroll")
    assert (refused.exit_code, refused.stdout, "kvctl user set" in refused.stderr) == (7, "", True)
    assert user(run, "app") == before
    assert run("user", "set", "app", "--role", "payroll").exit_code == 0
    assert user(run, "app") == before | {"roles": ["payroll"]}
    assert run("user", "set", "nobody", "--role", "payroll").exit_code == 3


@pytest.mark.parametrize(("role", "exit_code", "token_count"), [("payroll", 7, 1), ("shop", 0, 2)])
def test_add_changes_no_user_that_was_added_since_it_looked(run, monkeypatch, role, exit_code, token_count):
    for each in ("shop", "payroll"):
        run("role", "set", each, f"read {each}/")
    fetch = Client.fetch

    def overtaken(client, *arguments):
        monkeypatch.setattr(Client, "fetch", fetch)
        try:
            return fetch(client, *arguments)
        finally:
            fetch(client, "PUT", "/v1/users/app", {"roles": ["shop"], "tokens": {"app.1": "0" * 64}})

    monkeypatch.setattr(Client, "fetch", overtaken)
    assert run("user", "add", "app", "--role", role).exit_code == exit_code
    assert (user(run, "app")["roles"], len(user(run, "app")["tokens"])) == (["shop"], token_count)


def test_rm_names_the_roles_and_tokens_that_stay(run, monkeypatch):
    run("role", "set", "shared", "limit")
    early = run("user", "add", "early", "--role", "shared").stdout
    admin = run("auth", "enable").stdout.strip()
    monkeypatch.setenv("KVCTL_TOKEN", admin)
    run("role", "set", "hers", "admin")
    ann = run("user", "add", "ann", "--role", "hers", "--role", "shared").stdout.strip()
    by_admin = run("user", "add", "web").stdout
    monkeypatch.setenv("KVCTL_TOKEN", ann)
    by_ann = run("user", "add", "shop").stdout
    done = run("user", "rm", "ann")
    role, made, unknown = done.stderr.splitlines()
    assert (done.exit_code, "the role hers (admin) stays" in role) == (0, True)
    assert (id_of(by_ann.strip()) in made, id_of(early.strip()) in unknown) == (True, True)
    assert id_of(by_admin.strip()) not in done.stderr


def test_a_name_that_is_added_again_accepts_only_admitted_certificates(tmp_path, monkeypatch):
    made = Certificates(tmp_path)
    own, server = made.node("n1"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_chain(server, own.certificate, own.key)
    load_authorities(server, made.ca)
    server.verify_mode = ssl.CERT_OPTIONAL

    def issued():
        files = made.client("ann")
        return client_context(made.ca, files.certificate, files.key)

    with LiveCluster(1, server) as cluster:
        endpoint = f"https://{cluster.addresses['n1']}"

        def kvctl(*words):
            return run_kvctl("--endpoints", endpoint, "--ca", made.ca, *words)

        def accepted():
            rows = kvctl("user", "ls").stdout.splitlines()[1:]
            return {row.split()[0]: row.rpartition("  ")[2] for row in rows}

        monkeypatch.setenv("KVCTL_TOKEN", kvctl("auth", "enable").stdout.strip())
        kvctl("user", "add", "ann")
        with Client(endpoint, tls=issued()) as thief, Client(endpoint, tls=issued()) as ann:
            assert thief.fetch("GET", "/v1/auth/self")["user"] == "ann"
            kvctl("user", "rm", "ann")
            assert "kvctl user admit ann" in kvctl("user", "add", "ann").stderr
            assert accepted() == {"admin": "any", "ann": "0 admitted"}
            with pytest.raises(Unauthenticated, match="kvctl user admit"):
                ann.fetch("GET", "/v1/auth/self")
            assert kvctl("user", "admit", "ann", own.certificate).exit_code == 2
            assert kvctl("user", "admit", "ann", own.key).exit_code == 2
            assert kvctl("user", "admit", "ann", str(tmp_path / "ann.crt")).exit_code == 0
            assert accepted()["ann"] == "1 admitted"
            assert ann.fetch("GET", "/v1/auth/self")["user"] == "ann"
            with pytest.raises(Unauthenticated, match="kvctl user admit"):
                thief.fetch("GET", "/v1/auth/self")
