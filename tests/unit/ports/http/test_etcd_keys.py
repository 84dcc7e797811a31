"""What the HTTP API does with the keys of the etcd port: reads, imports, backups and restores."""

import msgpack
import pytest

from kvstore.base.config import Limits
from tests.support.etcd_calls import EtcdNode
from tests.support.users import add_user, as_user, set_mode
from tests.unit.ports.http.restore_calls import REVISION, done, step

STORED = "_etcd/{etcd}/app/1"
PATH = "/v1/kv/_etcd/%7Betcd%7D/app/1"
ALL = {"key": b"\0", "range_end": b"\0"}


@pytest.fixture
def node():
    node = EtcdNode()
    node.call("Put", key=b"app/1", value=b"1")
    node.put("A")
    node.put("z")
    return node


def listed(node, query="", **headers):
    keys = [item["key"] for item in node.ask("GET", f"/v1/kv?{query}", **headers).content["items"]]
    assert node.ask("GET", f"/v1/kv?{query}&count_only=1", **headers).content["count"] == len(keys)
    return keys


def test_ranges_from_outside_leave_the_keys_out(node):
    assert listed(node) == ["A", "z"]
    assert listed(node, "prefix=_etcd") == []
    assert listed(node, "start=_etcd/") == ["z"]
    assert listed(node, "prefix=_etcd/") == [STORED]
    assert node.ask("DELETE", "/v1/kv?prefix=&confirm=2").content["deleted"] == 2
    assert node.ask("GET", PATH).body == b"1"


def test_a_watch_sees_them_only_under_their_prefix(node):
    outside, inside = (node.ask("GET", f"/v1/watch?prefix={prefix}") for prefix in ("", "_etcd/"))
    node.call("Put", key=b"app/1")
    node.put("z")
    node.runtime.run(0.5)
    assert [line["key"] for line in outside.lines if "key" in line] == ["z"]
    assert [line["key"] for line in inside.lines if "key" in line] == [STORED]


def test_they_are_read_with_their_grant_and_never_written(node):
    for name, grants in {"root": ["admin"], "ann": ["etcd-read app/", "etcd-write"], "bob": ["read"]}.items():
        add_user(node, name, *grants)
    set_mode(node, "on")
    assert listed(node, **as_user("root")) == listed(node, **as_user("bob")) == ["A", "z"]
    assert node.ask("GET", PATH, **as_user("ann")).body == b"1"
    assert node.problem(node.ask("GET", PATH, **as_user("bob")), 403, "denied")["grant"] == "etcd-read app/1"
    for user in ("root", "ann"):
        for method, target in (
            ("PUT", PATH),
            ("DELETE", PATH),
            ("DELETE", f"/v1/kv?prefix={STORED}&confirm=*"),
        ):
            assert node.ask(method, target, **as_user(user)).content["reserved"] == "_etcd/"
    for more in ({"deletes": [b"app/1"]}, {"source_revision": 99}):
        assert (
            node.ask_msgpack("POST", "/v1/etcd/import", {"items": []} | more, **as_user("bob")).status == 403
        )
    body = {"items": [[b"b", b""]]}
    assert node.ask_msgpack("POST", "/v1/etcd/import", body).status == 401
    assert node.ask_msgpack("POST", "/v1/etcd/import", body, **as_user("bob")).status == 403
    assert node.ask_msgpack("POST", "/v1/etcd/import", body, **as_user("ann")).content == {"imported": 1}


@pytest.mark.parametrize(
    ("item", "status"),
    [([b"", b""], 400), ([bytes(Limits().key_bytes_max + 1), b""], 413), ([b"k", bytes(1536 << 10)], 413)],
    ids=["no key", "long key", "large value"],
)
def test_an_import_with_a_bad_key_writes_nothing(item, status):
    node = EtcdNode()
    assert node.ask_msgpack("POST", "/v1/etcd/import", {"items": [[b"good", b""], item]}).status == status
    assert node.call("Range", **ALL).count == 0


@pytest.mark.parametrize("query", ["", "?format=1", "?format=2", "?format=4"])
def test_every_backup_has_format_3(node, query):
    assert node.ask("POST", f"/v1/backup{query}").content["format"] == 3


@pytest.mark.parametrize("is_known", [True, False])
def test_a_backup_and_an_import_find_the_keys_after_a_split(node, is_known):
    node.router.split(8, is_known=is_known)
    assert node.ask_msgpack("POST", "/v1/etcd/import", {"items": [[b"b", b""]]}).status == 200
    cut = node.ask("POST", "/v1/backup").content
    assert (cut["format"], len(cut["shards"]), node.call("Range", **ALL).count) == (3, 8, 2)


LEASE = b"{etcd}0000000000000007"
ROWS = [
    [b"_etcd/{etcd}/lock/a", b"waits", None, 9, 8, 2],
    [b"_etcd/{etcd}/lock/b", b"holds", LEASE, 5, 5, 1],
    [b"_etcd/{etcd}/lock/c", b"its lease has ended", b"{etcd}0000000000000008", 4, 4, 1],
]


def filled(node):
    restore_id = done(node, "begin", revision=REVISION)["id"]
    done(node, "leases", restore_id, rows=[[LEASE, 30_000]])
    for _ in range(2):
        done(node, "etcd", restore_id, rows=ROWS)
    return restore_id


def rows_of(response):
    return [(kv.key, kv.lease, kv.mod_revision, kv.create_revision, kv.version) for kv in response.kvs]


def test_restored_keys_have_their_revisions_and_go_on_from_there():
    node = EtcdNode(8)
    node.call("Status")
    restore_id = filled(node)
    done(node, "end", restore_id)
    restored = [(b"lock/a", 0, 9, 8, 2), (b"lock/b", 7, 5, 5, 1)]
    assert rows_of(node.call("Range", **ALL)) == restored
    old, new = node.open("Watch"), node.open("Watch")
    old.write(create_request={**ALL, "start_revision": 10})
    new.write(create_request={**ALL, "start_revision": REVISION + 1, "prev_kv": True})
    node.call("Put", key=b"lock/a")
    node.call("LeaseRevoke", ID=7)
    node.runtime.run(0.5)
    assert (old.read()[-1].canceled, old.call.is_open) == (True, True)
    events = [event for message in new.read() for event in message.events]
    assert [(each.kv.version, each.prev_kv.value) for each in events] == [(3, b"waits"), (0, b"holds")]
    assert rows_of(node.call("Range", **ALL)) == [(b"lock/a", 0, REVISION + 1, 8, 3)]
    assert rows_of(node.call("Range", **ALL, revision=REVISION)) == restored
    # A late copy of the step must not bring the key back.
    assert step(node, "etcd", restore_id, rows=ROWS).status == 503
    shard = node.etcd.service.space.shard
    target = f"/v1/backup/{shard}?revision={REVISION}"
    page = msgpack.unpackb(node.ask("GET", target, accept="application/msgpack").body)
    assert page["items"] == [[key, value, None, lease, None, *rest] for key, value, lease, *rest in ROWS[:2]]


def test_an_aborted_restore_leaves_no_key():
    node = EtcdNode()
    filled(node)
    done(node, "abort")
    assert node.call("Range", **ALL).count == 0
    assert done(node, "begin", b"another")["state"] == "filling"


@pytest.mark.parametrize(
    "row",
    [
        [b"plain", b"", None, 1, 1, 1],
        [ROWS[0][0], b"", None, 1, 2, 1],
        [ROWS[0][0], b"", None, 1, 1, 0],
        [ROWS[0][0], b"", None, REVISION + 1, 1, 1],
    ],
)
def test_a_row_that_cannot_be_true_is_refused(row):
    node = EtcdNode()
    restore_id = done(node, "begin", revision=REVISION)["id"]
    assert 400 <= step(node, "etcd", restore_id, rows=[row]).status < 500


def test_a_restore_gives_no_other_key_a_lease_of_etcd():
    """The end of such a lease assumes that its keys are in its shard, and have no deadlines of their own."""
    node = EtcdNode(1)
    restore_id = filled(node)
    refusal = step(node, "keys", restore_id, rows=[[b"plain", b"", None, LEASE, 30_001]])
    assert "$.rows[0][3]" in node.problem(refusal, 400, "invalid-argument")["detail"]
