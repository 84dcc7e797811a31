"""Users on a node: when a node knows them, which parts of an answer they see, and changes during requests."""

import json
import logging
from typing import Any

import pytest

from kvstore.errors import NoLeader
from kvstore.node.features import ACCESS_KEY
from kvstore.node.meta.cluster_map import NodeRecord
from kvstore.rules.access import directory as directories
from kvstore.rules.access.directory import EMPTY, Directory
from kvstore.rules.access.grants import RESERVED_PREFIXES
from kvstore.rules.access.tokens import hash_of, id_of
from kvstore.store import commands
from kvstore.types import META_SHARD
from tests.support.api_node import ApiNode, Reply
from tests.support.packed_queries import ask_packed
from tests.support.shares import few
from tests.support.users import add_user, as_user, secured, set_mode, settled, token_of


def write_elsewhere(node: ApiNode, directory: Directory) -> None:
    """Change the users as another node would, without updating this node's copy."""
    node.router._apply(
        META_SHARD, commands.encode(None, [commands.put(ACCESS_KEY, directories.encode(directory))])
    )


def catch_up(node: ApiNode) -> None:
    """Update this node's copy of the users."""
    machine = node.router.machines[META_SHARD]
    item = ask_packed(machine, ["get", ACCESS_KEY, None])
    node.access._map.take([(ACCESS_KEY, item[0])], item[1] + 1)


def with_user(held: Directory, name: str, *grants: str) -> Directory:
    token = token_of(name)
    return held.with_role(name, grants).with_user(name, [name], {id_of(token) or "": hash_of(token)})


def questions(node: ApiNode) -> int:
    return sum(call[2][:2] == ("get", ACCESS_KEY) for call in node.router.calls)


# ---- when a node knows a user --------------------------------------------------------------------


def test_a_token_that_is_a_moment_old_is_looked_up_before_it_is_refused() -> None:
    node = secured()
    write_elsewhere(node, with_user(node.access.directory, "ann", "read a"))
    assert settled(node, node.ask("GET", "/v1/kv/a", **as_user("ann"))).status == 404


def test_tokens_that_nobody_knows_cost_the_meta_shard_ten_questions_a_second() -> None:
    node = secured()
    node.runtime.run(1)
    before = questions(node)
    replies = []
    for _ in range(100):
        replies += [node.ask("GET", "/v1/kv/a", **as_user(f"u{number}")) for number in range(5)]
        node.runtime.run(0.01)
    node.runtime.run(0.2)
    assert {reply.status for reply in replies} == {401}
    assert questions(node) - before <= 12


def test_a_node_that_is_cut_off_goes_on_with_the_users_it_knows() -> None:
    node = secured(ann="read a")
    node.router.fail[META_SHARD] = NoLeader("cut off")
    assert node.ask("GET", "/v1/kv/a", **as_user("ann")).status == 404
    unknown = settled(node, node.ask("GET", "/v1/kv/a", **as_user("bob")))
    node.problem(unknown, 503, "not-ready")
    assert node.ask("GET", "/v1/kv/a").status == 401
    assert node.ask("GET", "/livez", **as_user("bob")).status == 200


def test_a_node_without_a_copy_lets_nobody_in_before_it_has_asked() -> None:
    node = ApiNode()
    node.access._as_of = -1
    node.access.follow()
    assert node.access.is_open, "this copy knows the whole meta shard"
    node.access._map.revision = 0
    node.access._as_of = -1
    node.access.follow()
    node.router.fail[META_SHARD] = NoLeader("no majority yet")
    node.problem(settled(node, node.put("a")), 503, "not-ready")
    assert node.ask("GET", "/readyz").status == 200
    del node.router.fail[META_SHARD]
    assert settled(node, node.put("a")).status == 201
    assert node.access.is_open


def test_an_older_copy_never_takes_the_place_of_a_newer_one() -> None:
    node = secured(ann="read a")
    newest = node.access.directory
    old = directories.encode(EMPTY)
    node.access._map.take([(ACCESS_KEY, old)], 2)
    assert node.access.directory == newest
    assert node.ask("GET", "/v1/kv/a").status == 401


def test_the_certificate_names_the_user_where_no_token_does() -> None:
    node = secured(ann="read a", bob="read b")
    for name, status in (("ann", 404), ("bob", 403), ("eve", 401)):
        reply = Reply()
        request = node.request("GET", "/v1/kv/a", reply)
        request.client_name = name
        node.api.handle(request)
        assert settled(node, reply).status == status
    reply = Reply()
    request = node.request("GET", "/v1/kv/a", reply, **as_user("ann"))
    request.client_name = "bob"
    node.api.handle(request)
    assert reply.status == 404


def test_the_need_for_names_can_be_taken_back() -> None:
    node = secured()
    assert node.put("a").status == 401
    set_mode(node, "off")
    assert node.put("a").status == 201


def test_names_are_not_asked_for_while_anybody_passes_for_a_node() -> None:
    node = ApiNode()
    add_user(node, "root", "admin")
    node.access._map.nodes["n7"] = NodeRecord("aa", "p", "c", "", "", 1.0, "", 1)  # type: ignore[index]
    refused = node.ask_json("PUT", "/v1/auth", {"mode": "on"})
    assert node.problem(refused, 409, "access-refused")["nodes"] == ["n7"]
    assert node.ask_json("PUT", "/v1/auth", {"mode": "observe"}).status == 200


@pytest.mark.parametrize(("guards_peers", "status"), [(True, 200), (False, 409)])
def test_authentication_is_turned_on_by_a_retry_once_a_founding_node_has_written_its_record(
    guards_peers: bool, status: int
) -> None:
    node = ApiNode()
    add_user(node, "root", "admin")
    records = node.access._map.nodes
    records["n7"] = NodeRecord("aa", "p", "c", "", "", 1.0, "", 0)
    assert "n7" in node.problem(node.ask_json("PUT", "/v1/auth", {"mode": "on"}), 503, "not-ready")["detail"]
    records["n7"] = NodeRecord("aa", "p", "c", "", "", 1.0, "0.9.0", 8, guards_peers=guards_peers)
    node.runtime.run(5)
    assert node.access.is_open, "the refused request takes no effect later"
    assert node.ask_json("PUT", "/v1/auth", {"mode": "on"}).status == status


@pytest.mark.parametrize(
    ("levels", "reported", "unguarded"),
    [
        ((8, 8), {"n7": True, "n8": True}, None),
        ((8, 0), {"n7": True}, None),
        ((8, 8), {"n7": True}, ["n8"]),
        ((0, 0), {"n7": True, "n8": False}, ["n8"]),
    ],
)
def test_only_nodes_that_do_not_report_a_protected_peer_port_prevent_authentication_for_good(
    levels, reported, unguarded
):
    node = ApiNode()
    add_user(node, "root", "admin")
    for name, level in zip(("n7", "n8"), levels, strict=True):
        node.access._map.nodes[name] = NodeRecord("aa", "p", "c", "", "", 1.0, "", level)
    node.view.guards = reported
    answer = node.ask_json("PUT", "/v1/auth", {"mode": "on"})
    problem = node.problem(answer, *((409, "access-refused") if unguarded else (503, "not-ready")))
    assert problem.get("nodes") == unguarded
    assert node.access.is_open


def test_a_request_that_has_waited_for_the_nodes_never_turns_authentication_on():
    node = ApiNode()
    add_user(node, "root", "admin")
    records = node.access._map.nodes
    records["n7"] = NodeRecord("aa", "p", "c", "", "", 1.0, "", 7)

    async def record_meanwhile(deadline):
        records["n7"] = NodeRecord("aa", "p", "c", "", "", 1.0, "", 7, guards_peers=True)
        return {"n7": True}

    node.view.peer_guards = record_meanwhile
    node.problem(node.ask_json("PUT", "/v1/auth", {"mode": "on"}), 503, "not-ready")
    assert node.access.is_open
    assert node.ask_json("PUT", "/v1/auth", {"mode": "on"}).status == 200


def test_an_administrator_is_made_with_the_need_for_names_if_there_is_none() -> None:
    node = ApiNode()
    token = token_of("admin")
    admin = {"name": "admin", "tokens": {id_of(token): hash_of(token)}}
    made = node.ask_json("PUT", "/v1/auth", {"mode": "on", "admin": admin})
    assert (made.content["admins"], made.content["admin_made"]) == (["admin"], True)
    again = node.ask_json(
        "PUT", "/v1/auth", {"mode": "on", "admin": {"name": "eve", "tokens": {}}}, **as_user("admin")
    )
    assert (again.content["admins"], again.content["admin_made"]) == (["admin"], False)


def test_users_are_part_of_a_backup() -> None:
    node = secured(ann="read a")
    page = node.ask("GET", "/v1/backup/meta", b"", {"Accept": "application/msgpack"}, **as_user("root"))
    assert page.content["items"] == [[ACCESS_KEY, directories.encode(node.access.directory)]]


# ---- observing -----------------------------------------------------------------------------------


def test_a_user_who_is_only_observed_is_refused_nothing_and_listed() -> None:
    node = ApiNode()
    add_user(node, "root", "admin")
    add_user(node, "ann", "read a")
    node.put("_gateway/tokens/1")
    set_mode(node, "observe")
    assert node.put("a").status == 201
    assert node.put("b", **as_user("ann")).status == 201
    assert node.ask("GET", "/v1/kv", **as_user("ann")).content["count"] == 3
    assert node.ask("GET", "/v1/nodes", **as_user("ann")).status == 200
    assert settled(node, node.put("c", **as_user("nobody"))).status == 201
    rows = settled(node, node.ask("GET", "/v1/auth", **as_user("root"))).content["refused"]
    found = {(row["user"], row["missing"]) for row in rows}
    assert found == {(None, "a name"), ("ann", "write b"), ("ann", "read"), ("ann", "admin")}


def test_equal_refusals_are_one_line_every_ten_seconds(caplog: pytest.LogCaptureFixture) -> None:
    node = secured(ann="read a")
    caplog.set_level(logging.INFO, "kvstore.audit")
    for number in range(50):
        node.ask("GET", f"/v1/kv/b{number}", **as_user("ann"))
    node.runtime.run(10.1)
    node.runtime.run(10.1)
    node.ask("GET", "/v1/kv/b", **as_user("ann"))
    lines = [json.loads(record.getMessage()) for record in caplog.records if record.name == "kvstore.audit"]
    assert [(line["audit"], line["user"], line["count"]) for line in lines] == [
        ("refused", "ann", 1),
        ("refused", "ann", 49),
        ("refused", "ann", 1),
    ]
    assert lines[1]["missing"] == "read b49"
    assert lines[0]["from"] == "10.9.9.9"


def test_changes_are_logged_with_user_and_address_and_without_secrets(
    caplog: pytest.LogCaptureFixture,
) -> None:
    node = secured()
    caplog.set_level(logging.INFO)
    add_user(node, "ann", "read a", by="root")
    settled(node, node.ask("DELETE", "/v1/users/ann", **as_user("root")))
    settled(node, node.ask("DELETE", "/v1/nodes/n3", **as_user("root")))
    lines = [json.loads(record.getMessage()) for record in caplog.records if record.name == "kvstore.audit"]
    assert [line["audit"] for line in lines] == ["role set", "user set", "user remove", "node remove"]
    assert {(line["user"], line["from"]) for line in lines} == {("root", "10.9.9.9")}
    assert token_of("ann") not in caplog.text
    assert hash_of(token_of("ann")) not in caplog.text


@pytest.mark.parametrize("grant", ["{}", "read {}"])
def test_a_token_pasted_as_a_grant_is_not_logged(caplog: pytest.LogCaptureFixture, grant: str) -> None:
    node = secured()
    caplog.set_level(logging.INFO)
    body = json.dumps({"grants": [grant.format(token_of("root"))]}).encode()
    settled(node, node.ask("PUT", "/v1/roles/r", body, **as_user("root")))
    assert "kv_root." in caplog.text
    assert token_of("root") not in caplog.text


# ---- what users see ------------------------------------------------------------------------------


def mixed_store(*grants: str) -> ApiNode:
    """Users' keys, interleaved with more than a page of reserved keys."""
    node = secured(ann=list(grants))
    for kept in RESERVED_PREFIXES[:1] + RESERVED_PREFIXES[5:6]:
        for number in range(60):
            key = kept + b"%d" % number
            node.router._apply(
                node.router.shard_of(key), commands.encode(None, [commands.put(key, b"secret")])
            )
    for key in ("A", "_c", "_d", "_g", "_mine", "a", "z"):
        assert node.ask("PUT", f"/v1/kv/{key}", b"", **as_user("root")).status == 201
    return node


VISIBLE = ["A", "_c", "_d", "_g", "_mine", "a", "z"]


@pytest.mark.parametrize("limit", few([1, 2, 100], 1))
@pytest.mark.parametrize("order", ["asc", "desc"])
def test_a_scan_leaves_out_what_the_cluster_keeps(limit: int, order: str) -> None:
    node = mixed_store("read")
    found: list[str] = []
    target = f"/v1/kv?order={order}&limit={limit}"
    while target:
        page = node.ask("GET", target, **as_user("ann")).content
        found += [item["key"] for item in page["items"]]
        target = page["next"] and f"/v1/kv?cursor={page['next']}&limit={limit}"
    assert found == (VISIBLE if order == "asc" else VISIBLE[::-1])


def test_a_count_leaves_it_out_too() -> None:
    node = mixed_store("read")
    assert node.ask("GET", "/v1/kv?count_only=1", **as_user("ann")).content["count"] == len(VISIBLE)
    assert node.ask("GET", "/v1/kv?count_only=1", **as_user("root")).content["count"] == len(VISIBLE) + 120
    part = "/v1/kv?count_only=1&start=_cached/5&end=_gateway/9"
    assert node.ask("GET", part, **as_user("ann")).content["count"] == len(("_d", "_g"))
    sliced = node.ask("GET", "/v1/kv?count_only=1&cursor=", **as_user("ann")).content
    assert (sliced["count"], sliced["next"]) == (len(VISIBLE), None)


def test_a_range_delete_leaves_it_alone() -> None:
    node = mixed_store("write")
    assert node.ask("DELETE", "/v1/kv?start=%00&confirm=*", **as_user("ann")).content["deleted"] == len(
        VISIBLE
    )
    assert node.ask("GET", "/v1/kv?count_only=1", **as_user("root")).content["count"] == 120


def events(reply: Reply) -> list[Any]:
    return [line.get("key") for line in reply.lines if line["type"] == "put"]


def test_a_watch_delivers_what_its_user_may_read_and_ends_with_the_grant() -> None:
    node = secured(ann="read")
    reply = node.ask("GET", "/v1/watch", **as_user("ann"))
    own = node.ask("GET", "/v1/watch?prefix=_gateway/", **as_user("root"))
    for key in ("a", "_gateway/tokens/1", "b"):
        node.ask("PUT", f"/v1/kv/{key}", b"", **as_user("root"))
        node.runtime.run(0.5)
    assert events(reply) == ["a", "b"]
    assert events(own) == ["_gateway/tokens/1"]
    write_elsewhere(node, node.access.directory.with_role("ann", ["read b"]))
    catch_up(node)
    assert reply.lines[-1]["type"] == "error"
    assert reply.lines[-1]["code"] == "denied"
    assert reply.stream is not None
    assert reply.stream.is_ended
    assert own.stream is not None
    assert not own.stream.is_ended


def test_a_watch_of_nobody_ends_when_names_are_needed() -> None:
    node = ApiNode()
    add_user(node, "root", "admin")
    nameless, named = node.ask("GET", "/v1/watch"), node.ask("GET", "/v1/watch", **as_user("root"))
    set_mode(node, "on")
    assert nameless.lines[-1]["code"] == "unauthenticated"
    assert named.lines[-1]["type"] == "start"


def test_a_long_poll_shows_nothing_that_may_not_be_read_any_more() -> None:
    node = secured(ann="read a")
    waiting = node.ask("GET", "/v1/kv/a?wait=30s", if_none_match='"0"', **as_user("ann"))
    assert not waiting.is_there
    write_elsewhere(node, node.access.directory.without_user("ann"))
    catch_up(node)
    node.ask("PUT", "/v1/kv/a", b"secret", **as_user("root"))
    assert waiting.status == 401
    assert b"secret" not in waiting.body


# ---- ownership -----------------------------------------------------------------------------------


def test_two_users_with_one_session_or_key_write_both() -> None:
    node = secured(ann=["read", "write"], bob=["read", "write"])
    for identity in ({"KV-Session": "s", "KV-Sequence": "1"}, {"Idempotency-Key": '"k"'}):
        before = int(node.ask("POST", "/v1/kv/n?op=incr", **as_user("ann")).content["value"])
        for user in ("ann", "bob", "ann", "bob"):
            node.ask("POST", "/v1/kv/n?op=incr", b"", identity, **as_user(user))
        assert node.ask("POST", "/v1/kv/n?op=incr", **as_user("ann")).content["value"] == before + 3


def test_a_write_that_is_repeated_while_names_come_to_be_needed_is_done_once() -> None:
    node = ApiNode()
    add_user(node, "root", "admin")
    identity = {"KV-Session": "s", "KV-Sequence": "1"}
    for mode in ("off", "observe", "on"):
        set_mode(node, mode)
        assert node.ask("POST", "/v1/kv/n?op=incr", b"", identity, **as_user("root")).content["value"] == 1


def test_a_lease_belongs_to_its_creator_and_an_older_one_to_its_first_user() -> None:
    node = ApiNode()
    add_user(node, "root", "admin")
    add_user(node, "ann", "write")
    add_user(node, "bob", "write")
    assert node.ask_json("POST", "/v1/leases", {"ttl": "60s", "id": "old"}).status == 201
    set_mode(node, "on")
    assert node.ask_json("POST", "/v1/leases", {"ttl": "60s", "id": "anns"}, **as_user("ann")).status == 201
    for method, target in (
        ("PUT", "/v1/leases/anns/keepalive"),
        ("GET", "/v1/leases/anns"),
        ("DELETE", "/v1/leases/anns"),
    ):
        node.problem(node.ask(method, target, **as_user("bob")), 403, "denied")
    assert node.ask("PUT", "/v1/leases/old/keepalive", **as_user("bob")).status == 200
    node.problem(node.ask("PUT", "/v1/leases/old/keepalive", **as_user("ann")), 403, "denied")
    many = node.ask_json(
        "POST", "/v1/leases/keepalive", {"leases": ["old", "anns", "none", "anns"]}, **as_user("ann")
    )
    assert [row["status"] for row in many.content["results"]] == [403, 200, 404, 200]
    assert node.ask("PUT", "/v1/leases/anns/keepalive", **as_user("root")).status == 200
    assert node.ask("DELETE", "/v1/leases/anns", **as_user("ann")).status == 200
    # The lease id is free again for any user.
    assert node.ask_json("POST", "/v1/leases", {"ttl": "60s", "id": "anns"}, **as_user("bob")).status == 201
    assert node.ask("PUT", "/v1/leases/anns/keepalive", **as_user("bob")).status == 200


def test_only_liveness_is_served_without_credentials() -> None:
    from kvstore.node.health import Check

    node = secured()
    assert node.ask("GET", "/readyz").content == {"status": "ok"}
    node.view.checks = [Check("disk", False, "/var/lib is full")]
    refused = node.problem(node.ask("GET", "/readyz"), 503, "not-ready")
    assert "disk" not in json.dumps(refused)
    assert node.problem(node.ask("GET", "/readyz?verbose=1"), 401, "unauthenticated")
    assert "disk" in json.dumps(node.ask("GET", "/readyz?verbose=1", **as_user("root")).content)


def test_a_user_sees_its_own_grants_and_whether_they_count() -> None:
    node = secured(ann=["write a/", "read a/"], bob="redis 1")
    own = {"user": "ann", "grants": ["read a/", "write a/"], "is_enforced": True}
    assert node.ask("GET", "/v1/auth/self", **as_user("ann")).content == own
    set_mode(node, "off")
    set_mode(node, "observe")
    assert node.ask("GET", "/v1/auth/self", **as_user("ann")).content == own | {"is_enforced": False}
    assert ApiNode().ask("GET", "/v1/auth/self").content == {"user": None, "grants": [], "is_enforced": False}


def test_below_level_10_the_record_of_the_users_gets_no_new_fields() -> None:
    node = secured()
    node.view.level = 9
    for name in ("ann", "bob"):
        add_user(node, name, "read a", by="root")
    assert settled(node, node.ask("DELETE", "/v1/users/bob", **as_user("root"))).status == 200
    refused = node.ask_json("PUT", "/v1/users/ann/certificates", {"certificates": []}, **as_user("root"))
    assert settled(node, refused).status == 501
    record = json.loads(directories.encode(node.access.directory))
    assert record.keys() == {"mode", "users", "roles", "created_ms"}
