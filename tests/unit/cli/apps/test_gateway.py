"""kvctl gateway token: the stored records, and the secret that is shown only once."""

import json
from datetime import UTC, datetime, timedelta

import pytest

from kvstore.gateway.tokens import PREFIX, REVOKED, hash_of, parse_record
from tests.support.live_cluster import LiveCluster, problem
from tests.unit.cli.conftest import Run


def test_create_prints_the_secret_alone_and_stores_its_hash(run: Run, cluster: LiveCluster) -> None:
    made = run(
        "gateway", "token", "create", "--routes", "/api/*", "--routes", "get /x", "--rate", "100/minute",
        "--expires", "90d",
    )  # fmt: skip
    assert made.exit_code == 0, made.stderr
    secret = made.stdout.strip()
    assert len(secret) > 40
    assert len(secret.split()) == 1
    [(key, stored)] = cluster.keys.items()
    assert key.decode() == PREFIX + hash_of(secret)
    assert secret not in stored.value.decode()
    record = json.loads(stored.value)
    expires_at = datetime.fromisoformat(record.pop("expires_at"))
    assert abs(expires_at - datetime.now(UTC) - timedelta(days=90)) < timedelta(minutes=5)
    assert record == {
        "api_key": f"sha256:{hash_of(secret)}",
        "rate_limit": 100,
        "period": "minute",
        "allowed_routes": ["/api/*", "GET /x"],
    }


def test_create_names_what_is_wrong_and_writes_nothing(run: Run, cluster: LiveCluster) -> None:
    for arguments, named in (
        (("--rate", "100"), "--rate must be like 100/minute"),
        (("--rate", "100/fortnight"), "period"),
        (("--expires", "soon"), "--expires must be"),
        (("--routes", "api"), "allowed_routes"),
        (("--routes", "/users/:id"), "allowed_routes: '/users/:id' cannot match"),
        (("--rate", "9" * 5000 + "/day"), "--rate must be like"),
    ):
        refused = run("gateway", "token", "create", *arguments)
        assert (refused.exit_code, refused.stdout) == (2, "")
        assert named in refused.stderr
    assert not cluster.keys


def forget_revocations(run: Run, cluster: LiveCluster) -> None:
    for key in cluster.keys:
        assert key.startswith(REVOKED.encode())
        assert run("del", key.decode()).exit_code == 0


def test_an_import_leaves_out_revoked_keys_and_writes_the_others(run: Run) -> None:
    records = [{"api_key": f"api-key-in-clear-{number}", "allowed_routes": ["/*"]} for number in range(2)]
    leaked, other = (parse_record(each).id for each in records)
    run("gateway", "token", "import", "-", stdin=json.dumps(records[:1]).encode())
    assert run("gateway", "token", "revoke", leaked).exit_code == 0
    again = run("gateway", "token", "import", "-", stdin=json.dumps(records).encode())
    assert (again.exit_code, f"{leaked} was revoked" in again.stderr) == (0, True)
    listed = json.loads(run("gateway", "token", "ls", "-o", "json").stdout)["tokens"]
    assert [each["id"] for each in listed] == [other]


def test_a_full_store_still_revokes(run: Run, cluster: LiveCluster) -> None:
    secret = run("gateway", "token", "create").stdout.strip()
    cluster.before = lambda seen: problem(507, "disk-full") if seen.method == "PUT" else None
    revoked = run("gateway", "token", "revoke", hash_of(secret))
    assert (revoked.exit_code, "an import can bring the token back" in revoked.stderr) == (0, True)
    assert not cluster.keys


@pytest.mark.slow
def test_tokens_are_listed_revoked_and_taken_in_again(run: Run, cluster: LiveCluster) -> None:
    records = [{"api_key": f"api-key-in-clear-{number}", "allowed_routes": ["/*"]} for number in range(2)]
    assert run("gateway", "token", "import", "-", stdin=json.dumps(records).encode()).exit_code == 0
    assert b"api-key-in-clear" not in b"".join(each.value for each in cluster.keys.values())
    listed = run("gateway", "token", "ls", "-o", "json").stdout
    ids = {parse_record(each).id for each in records}
    assert {each["id"] for each in json.loads(listed)["tokens"]} == ids
    kept = dict(cluster.keys)
    for each in ids:
        assert run("gateway", "token", "revoke", each).exit_code == 0
        assert run("gateway", "token", "revoke", each).exit_code == 3
    assert run("gateway", "token", "revoke", "5").exit_code == 2
    forget_revocations(run, cluster)
    assert run("gateway", "token", "import", "-", stdin=listed.encode()).exit_code == 0
    assert {key: each.value for key, each in cluster.keys.items()} == {
        key: each.value for key, each in kept.items()
    }


def test_import_takes_all_or_nothing(run: Run, cluster: LiveCluster) -> None:
    good = {"api_key": "api-key-in-clear-1", "allowed_routes": ["/*"]}
    for content, named in (
        (json.dumps([good, {**good, "api_key": "short"}]), "tokens[1].api_key"),
        ("{", "expected JSON"),
        ('[\n{"a": 1,}]', "line 2, column"),
        ('{"api_key": 1, "api_key": 2}', "'api_key' is given twice"),
        ("[" * 100_000, "nested too deeply"),
        (json.dumps({**good, "allowed_routes": ["PSOT /a"]}), "tokens[0].allowed_routes: 'PSOT /a' cannot"),
        (json.dumps({**good, "rate_limit": 10.000}), "tokens[0].rate_limit must be a whole number without"),
        ("3", "a list of tokens"),
        ("[3]", "tokens[0]"),
    ):
        refused = run("gateway", "token", "import", "-", stdin=content.encode())
        assert refused.exit_code == 2
        assert named in refused.stderr
    assert not cluster.keys


def test_a_stored_record_cannot_command_the_terminal(run: Run, cluster: LiveCluster) -> None:
    run("put", PREFIX + "\x1b[2J", json.dumps({"period": "\x07", "allowed_routes": ["/\x1b]0;x"]}))
    listed = run("gateway", "token", "ls", "-o", "table").stdout
    assert r"/\x1b]0;x" in listed
    assert listed.replace("\n", "").isprintable()


def test_doctor_names_a_token_whose_route_cannot_match(
    run: Run, cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.cli.monitoring.doctor.INTERVAL_S", 0.0)
    record = {"api_key": "sha256:" + "a" * 64, "allowed_routes": ["TRACE /x"]}
    run("put", PREFIX + "a" * 64, json.dumps(record))
    assert f"token {'a' * 16} 'TRACE /x'" in run("doctor").stdout


def test_a_name_is_listed_exported_and_revoked_with_its_token(run: Run, cluster: LiveCluster) -> None:
    assert run("gateway", "token", "create", "--name", "Zoë's job").exit_code == 0
    assert "Zoë's job" in run("gateway", "token", "ls", "-o", "table").stdout
    listed = run("gateway", "token", "ls", "-o", "json").stdout
    assert run("gateway", "token", "revoke", json.loads(listed)["tokens"][0]["id"]).exit_code == 0
    forget_revocations(run, cluster)
    assert run("gateway", "token", "import", "-", stdin=listed.encode()).exit_code == 0
    assert run("gateway", "token", "ls", "-o", "json").stdout == listed


def test_the_record_of_a_named_token_has_only_fields_that_every_gateway_knows(run, cluster) -> None:
    secret = run("gateway", "token", "create", "--name", "billing").stdout.strip()
    record = json.loads(cluster.keys[(PREFIX + hash_of(secret)).encode()].value)
    assert set(record) == {"api_key", "rate_limit", "period", "expires_at", "allowed_routes"}


@pytest.mark.parametrize("name", ["", "a\nb", "n" * 101])
def test_a_bad_name_is_refused(run: Run, cluster: LiveCluster, name: str) -> None:
    refused = run("gateway", "token", "create", "--name", name)
    assert (refused.exit_code, "--name must be" in refused.stderr, cluster.keys) == (2, True, {})


def test_a_tier_is_stored_and_listed(run: Run) -> None:
    assert run("gateway", "token", "create", "--tier", "gold").exit_code == 0
    assert "gold" in run("gateway", "token", "ls", "-o", "table").stdout


def test_a_short_key_is_imported_with_a_warning_that_does_not_show_it(run: Run) -> None:
    done = run("gateway", "token", "import", "-", stdin=b'{"api_key":"xxx-xxx-xxx","allowed_routes":["/*"]}')
    assert (done.exit_code, "fewer than 16" in done.stderr, "xxx" in done.stderr) == (0, True, False)


def test_a_tier_that_no_policy_names_gets_a_warning(run: Run, cluster: LiveCluster) -> None:
    cluster.put_policy("plans", {"by": "key", "rate": "9/minute", "rates": {"tier:free": "3/day"}})
    assert "warning" not in run("gateway", "token", "create", "--tier", "free").stderr
    made = run("gateway", "token", "create", "--tier", "Free")
    assert (made.exit_code, len(made.stdout.split())) == (0, 1)
    assert "tier 'Free', so it gets the general rates; they name free\n" in made.stderr
    listed = run("gateway", "token", "ls", "-o", "json").stdout.encode()
    assert "tier 'Free'" in run("gateway", "token", "import", "-", stdin=listed).stderr


def test_a_token_with_a_tier_needs_no_grant_to_read_policies(run: Run, cluster: LiveCluster) -> None:
    cluster.before = lambda seen: problem(403, "denied") if "policies" in seen.target else None
    made = run("gateway", "token", "create", "--tier", "free")
    assert (made.exit_code, "warning" in made.stderr, len(cluster.keys)) == (0, False, 1)
