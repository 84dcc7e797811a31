"""Touches and counters with a time to live on whole clusters, and how they meet transactions and leases."""

import json
from typing import Any

import pytest

from tests.sim.stages.bank import JSON, Bank, put
from tests.sim.stages.script import N1, N2, N3, Pending, Script


def started() -> Script:
    script = Script()
    script.start()
    script.lead(N1)
    return script


def post(script: Script, target: str, **body: Any) -> int:
    return script.ask(N2, "POST", target, json.dumps(body).encode(), JSON).status


@pytest.mark.slow
def test_a_touched_key_lives_for_its_new_time_through_a_failover() -> None:
    script = started()
    for key, ttl in (("longer", 8), ("forever", None)):
        script.ask(N2, "PUT", f"/v1/kv/{key}?ttl=1s", b"v")
        assert post(script, f"/v1/keys/{key}/touch", ttl=ttl) == 200
    script.kill(N1)
    script.run(5.0)
    assert script.values(N2, ["longer", "forever"]) == {"longer": "v", "forever": "v"}, "expired early"
    script.run(7.0)
    assert script.values(N2, ["longer", "forever"]) == {"longer": None, "forever": "v"}
    script.check()


def test_a_touched_key_ends_with_its_lease() -> None:
    script = started()
    post(script, "/v1/leases", id="short", ttl=1)
    script.ask(N2, "PUT", "/v1/kv/k?lease=short", b"v")
    assert post(script, "/v1/keys/k/touch", ttl=60) == 200
    script.run(2.5)
    assert script.value(N2, "k") is None, "outlived its lease"
    script.check()


@pytest.mark.slow
def test_later_increments_do_not_extend_the_time_of_a_counter() -> None:
    script = started()
    for _ in range(4):
        assert post(script, "/v1/kv/hits?op=incr", ttl=2.5) == 200
        script.run(1.0)
    assert script.value(N2, "hits") == "1", "the window never ends"
    script.check()


def held_put(bank: Bank, **options: str) -> Pending:
    """Starts a transaction over two shards, and returns while it holds the first account."""
    pending = bank.send(N3, [put(key, "new") | options for key in bank.accounts[:2]])
    bank.wait_until_held(0)
    return pending


@pytest.mark.slow
def test_a_touch_waits_for_the_transaction_that_holds_its_key() -> None:
    bank = Bank()
    transaction = held_put(bank)
    assert post(bank.script, f"/v1/keys/{bank.accounts[0]}/touch", ttl=600) == 200
    bank.settle(3.0)
    found = bank.script.get(N1, bank.accounts[0])
    assert (transaction.status, found.body, "KV-TTL" in found.headers) == (200, b"new", True)


@pytest.mark.slow
def test_the_keys_of_a_transaction_end_with_a_lease_that_is_revoked_before_the_decision() -> None:
    bank = Bank()
    post(bank.script, "/v1/leases", id="mine", ttl=60)
    transaction = held_put(bank, lease="mine")
    bank.wait_until_held(0, 1)
    bank.script.ask(N1, "DELETE", "/v1/leases/mine")
    bank.settle(2.0)
    assert transaction.status == 200
    assert bank.script.values(N1, bank.accounts[:2]) == dict.fromkeys(bank.accounts[:2])
