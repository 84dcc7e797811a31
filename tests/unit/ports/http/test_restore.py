"""POST /v1/restore: the steps that fill an empty store, on real tablets."""

from typing import Any

import pytest

from kvstore.errors import NoLeader
from kvstore.node.watch.positions import behind, seal_some
from kvstore.rules.access import directory
from kvstore.rules.access.directory import ON, Directory, User
from tests.support.api_node import ApiNode
from tests.support.shares import few_rows
from tests.unit.ports.http.restore_calls import REVISION, done, step

ROWS = [
    [b"plain", b"1", None, None, None],
    [b"typed", b"\xff", "a/b", None, 60_000],
    *([b"leased%d" % number, b"1", None, b"w7", None] for number in range(8)),
]
SECURED = Directory(ON, {"root": User(("admin",), {"root.1": "0" * 64})}, {"admin": ("admin",)})
RECORDS = [[b"access", directory.encode(SECURED)]]


def filled(node: ApiNode) -> bytes:
    """Fill the store, and return the id of the restore."""
    begun = done(node, "begin", revision=REVISION)
    assert begun["state"] == "filling"
    restore_id: bytes = begun["id"]
    done(node, "leases", restore_id, rows=[[b"w7", 30_000]])
    done(node, "keys", restore_id, rows=ROWS)
    return restore_id


def test_a_store_is_filled_and_then_opened() -> None:
    node = ApiNode()
    restore_id = filled(node)
    node.problem(node.ask("GET", "/v1/kv/plain"), 503, "not-ready")
    done(node, "end", restore_id)
    assert node.value("plain") == b"1"
    typed = node.ask("GET", "/v1/kv/typed")
    assert (typed.body, typed.headers["Content-Type"], typed.headers["KV-TTL"]) == (b"\xff", "a/b", "60.000")
    lease = node.ask("GET", "/v1/leases/w7").content
    assert (lease["ttl_ms"], len(lease["keys"])) == (30_000, 8)
    assert node.ask("DELETE", "/v1/leases/w7").status == 200
    assert node.value("leased1") is None


@pytest.mark.parametrize(
    ("method", "target", "body"),
    few_rows(
        [
            ("GET", "/v1/kv/plain", None),
            ("GET", "/v1/kv/plain?consistency=stale", None),
            ("PUT", "/v1/kv/plain", None),
            ("DELETE", "/v1/kv/plain", None),
            ("GET", "/v1/kv", None),
            ("GET", "/v1/kv?count_only=1", None),
            ("POST", "/v1/txn", {"then": [{"op": "get", "key": "plain"}]}),
            ("POST", "/v1/txn", {"then": [{"op": "put", "key": key, "value": ""} for key in "abcdef"]}),
            ("POST", "/v1/locks/jobs", {"ttl": "10s"}),
            ("POST", "/v1/leases", {"ttl": "10s"}),
        ],
        4,
    ),
)
def test_clients_are_refused_during_a_restore(method: str, target: str, body: Any) -> None:
    node = ApiNode()
    filled(node)
    reply = node.ask(method, target) if body is None else node.ask_json(method, target, body)
    node.problem(reply, 503, "not-ready")


def test_steps_may_be_repeated() -> None:
    node = ApiNode()
    restore_id = filled(node)
    assert filled(node) == restore_id, "it goes on"
    done(node, "leases", restore_id, rows=[[b"w7", 30_000]])
    done(node, "end", restore_id)
    done(node, "end", restore_id)
    assert node.ask("GET", "/v1/kv/plain").headers["KV-Version"] == "1"
    assert done(node, "begin", revision=REVISION)["state"] == "open"
    node.put("plain", "newer")
    node.problem(step(node, "keys", restore_id, rows=ROWS), 503, "not-ready")
    assert node.value("plain") == b"newer"


def test_a_restore_refuses_a_store_that_is_not_empty() -> None:
    node = ApiNode()
    node.put("mine")
    assert "holds 1 keys" in node.problem(step(node, "begin"), 400, "invalid-argument")["detail"]
    assert node.value("mine") == b"v"
    assert node.put("other").status == 201


def test_pitfall_44_revisions_and_fences_go_on_above_and_old_positions_are_compacted() -> None:
    node = ApiNode()
    node.put("gone")
    old = node.ask("GET", "/v1/kv").content["pos"]
    node.ask("DELETE", "/v1/kv/gone")
    done(node, "end", filled(node))
    assert int(node.ask("GET", "/v1/kv/plain").headers["KV-Revision"]) > REVISION
    assert node.ask_json("POST", "/v1/locks/jobs", {"ttl": "10s"}).content["fence"] > REVISION
    node.problem(node.ask("GET", "/v1/kv/plain?revision=1"), 410, "compacted")
    watched = node.ask("GET", f"/v1/watch?from={old}")
    node.runtime.run(1.0)
    assert "compacted" in [line["type"] for line in watched.lines]


def test_a_restore_that_is_given_up_leaves_an_empty_store() -> None:
    node = ApiNode()
    first = filled(node)
    node.problem(step(node, "begin", b"another"), 400, "invalid-argument")
    done(node, "abort")
    assert node.ask("GET", "/v1/kv").content["items"] == []
    node.problem(step(node, "abort"), 404, "not-found")
    second = filled(node)
    node.problem(step(node, "keys", first, rows=[[b"late", b"", None, None, None]]), 503, "not-ready")
    done(node, "end", second)
    assert (node.value("plain"), node.value("late")) == (b"1", None)


def test_a_malformed_restore_step_is_refused() -> None:
    node = ApiNode()
    node.problem(step(node, "nonsense"), 400, "invalid-argument")
    node.problem(step(node, "keys", rows=[[b"a"]]), 400, "invalid-argument")
    node.problem(step(node, "end"), 404, "not-found")


def test_the_position_of_a_key_that_was_in_another_shard_is_compacted() -> None:
    node = ApiNode()
    node.put("a")
    other = next(key for key in "bcdefgh" if node.router.shard_of(key.encode()) != node.router.shard_of(b"a"))
    node.ask("DELETE", "/v1/kv/a")
    position = seal_some({node.router.shard_of(b"a"): behind(1)})
    node.problem(node.ask("GET", f"/v1/watch?key={other}&from={position}"), 400, "invalid-argument")
    done(node, "end", filled(node))
    node.problem(node.ask("GET", f"/v1/watch?key={other}&from={position}"), 410, "compacted")


def test_a_store_that_was_emptied_is_restored_anew() -> None:
    node = ApiNode()
    done(node, "end", filled(node))
    assert node.ask("DELETE", "/v1/kv?start=%00&confirm=*").status == 200
    done(node, "end", filled(node))
    assert node.value("plain") == b"1"


def test_shards_that_were_not_opened_are_opened_by_the_next_run() -> None:
    node = ApiNode()
    restore_id = filled(node)
    node.router.fail[node.router.shard_of(b"plain")] = NoLeader("nobody")
    assert step(node, "end", restore_id).status == 503
    node.router.fail.clear()
    node.problem(node.ask("GET", "/v1/kv/plain"), 503, "not-ready")
    node.problem(step(node, "abort"), 400, "invalid-argument")
    assert done(node, "begin", revision=REVISION) == {"id": restore_id, "state": "filled"}
    done(node, "end", restore_id)
    assert node.value("plain") == b"1"


@pytest.mark.parametrize(
    ("name", "row"),
    few_rows(
        [
            ("keys", [b"k", 7, None, None, None]),
            ("keys", ["text", b"1", None, None, None]),
            ("keys", [b"", b"1", None, None, None]),
            ("keys", [b"k", b"1", 7, None, None]),
            ("keys", [b"k", b"1", None, None, "soon"]),
            ("keys", [b"k", b"1", None, None, -1]),
            ("keys", [b"k", b"1", "a/b\r\nSet-Cookie: c", None, None]),
            ("leases", [b"\xff", 1000]),
            ("leases", [b"w8", "long"]),
            ("leases", [b"w8", 1000, b""]),
            ("leases", [b"w8", 1000, b"ann", b"more"]),
            ("end", [b"access", b"torn"]),
            ("end", [7, b"{}"]),
            ("end", [b"access", b'{"mode": "maybe"}']),
        ],
        5,
    ),
)
def test_a_malformed_row_is_named_and_reaches_no_log(name: str, row: list[Any]) -> None:
    node = ApiNode()
    restore_id = filled(node)
    refused = step(node, name, restore_id, rows=[row])
    node.problem(refused, 400, "invalid-argument")
    assert "$.rows[0]" in refused.content["detail"]
    done(node, "end", restore_id)
    assert node.ask("GET", "/v1/kv?count_only=1").content["count"] == len(ROWS)


def test_the_users_of_a_backup_are_added_to_the_clusters_own() -> None:
    node = ApiNode()
    node.ask_json("PUT", "/v1/roles/monitoring", {"grants": ["metrics"]})
    node.ask_json("PUT", "/v1/roles/admin", {"grants": ["admin"]})
    node.ask_json("PUT", "/v1/users/root", {"roles": ["admin"], "tokens": {"root.2": "1" * 64}})
    done(node, "end", filled(node), rows=RECORDS)
    node.problem(node.ask("GET", "/v1/kv/plain"), 401, "unauthenticated")
    assert set(node.access.directory.roles) == {"admin", "monitoring"}
    assert set(node.access.directory.users["root"].tokens) == {"root.1", "root.2"}


def test_a_role_that_has_other_rights_here_is_renamed_and_such_a_user_is_refused() -> None:
    node = ApiNode()
    restore_id = filled(node)
    node.ask_json("PUT", "/v1/roles/admin", {"grants": ["read"]})
    node.ask_json("PUT", "/v1/users/root", {"roles": [], "tokens": {"root.2": "1" * 64}})
    node.problem(step(node, "end", restore_id, rows=RECORDS), 409, "access-refused")
    assert node.ask("GET", "/v1/kv/plain").status == 503
    node.ask("DELETE", "/v1/users/root")
    done(node, "end", restore_id, rows=RECORDS)
    assert node.access.directory.users == SECURED.users
    assert node.access.directory.roles == SECURED.roles | {"admin.own": ("read",)}


def test_a_late_end_brings_no_removed_role_back() -> None:
    node = ApiNode()
    restore_id, rows = filled(node), [[b"access", b'{"roles": {"shop": ["read"]}}']]
    done(node, "end", restore_id, rows=rows)
    node.ask("DELETE", "/v1/roles/shop")
    done(node, "end", restore_id, rows=rows)
    assert node.access.directory.roles == {}


def test_each_step_may_reach_a_node_that_has_not_heard_of_a_split() -> None:
    node = ApiNode(1)
    node.router.split(5, is_known=False)
    unsplit = node.router.shard_map
    restore_id = done(node, "begin", revision=REVISION)["id"]
    for name, rows in (("leases", [[b"w7", 30_000, b"ann"]]), ("keys", ROWS), ("end", [])):
        node.router.shard_map = unsplit
        done(node, name, restore_id, rows=rows)
    assert node.value("plain") == b"1"
    assert len(node.ask("GET", "/v1/leases/w7").content["keys"]) == 8


def test_a_shard_that_splits_as_the_restore_begins_is_closed_in_both_children() -> None:
    node = ApiNode(1)
    node.router.held = held = []
    reply = node.ask_msgpack("POST", "/v1/restore", {"step": "begin", "id": b"backup", "revision": REVISION})
    held.pop()()
    node.router.split(2, is_known=False)
    while held:
        held.pop()()
    assert reply.content["state"] == "filling"
    assert [node.router.machines[child].is_closed for child in (1, 2)] == [True, True]


def test_a_restore_is_still_known_as_complete_after_a_split() -> None:
    node = ApiNode()
    restore_id = filled(node)
    done(node, "end", restore_id)
    node.router.split(7, is_known=False)
    done(node, "end", restore_id)
    assert done(node, "begin", revision=REVISION)["state"] == "open"
