"""Authenticate, AuthStatus, and what the grants `etcd-read` and `etcd-write` allow."""

import pytest

from kvstore.ports.etcd.api.status import Status
from tests.support.etcd_calls import EtcdNode
from tests.support.shares import few_rows
from tests.support.users import add_user, as_user, set_mode, settled, token_of

FAILED = (3, "etcdserver: authentication failed, invalid user ID or password")
NOT_ENABLED = (9, "etcdserver: authentication is not enabled")
DENIED = (7, "etcdserver: permission denied")


def secured(mode="on", **users):
    node = EtcdNode()
    for name, grants in {"root": ["admin"], **users}.items():
        add_user(node, name, *grants)
    set_mode(node, mode)
    return node


def outcome(node, method, /, **fields):
    """The response, or the code and text of the failure."""
    call = node.open(method, **fields)
    if not call.is_ended:
        node.runtime.run(0.2)
    try:
        return call.result()
    except Status as status:
        return status.code, status.text


def login(node, name, password, **options):
    return outcome(node, "Authenticate", name=name, password=password, **options)


def test_the_password_is_the_token():
    node = secured(ann=["etcd-write"])
    token = login(node, "ann", token_of("ann") + "\n", token="an old one").token
    assert token == token_of("ann")
    for sent in (token, f"Bearer {token}"):
        assert node.call("Put", key=b"a", token=sent).header.revision


@pytest.mark.parametrize(
    ("name", "password"),
    [("ann", "secret"), ("ann", ""), ("", ""), ("ann", token_of("root")), ("bob", token_of("bob"))],
)
def test_a_wrong_name_or_password_is_refused(name, password):
    assert login(secured(ann=[]), name, password) == FAILED


@pytest.mark.parametrize("mode", ["off", "observe", "on"])
def test_clients_learn_whether_they_need_a_token(mode):
    node = secured(mode)
    assert node.call("AuthStatus").enabled == (mode == "on")
    assert login(node, "ann", "secret") == (FAILED if mode == "on" else NOT_ENABLED)
    found = login(node, "root", token_of("root"))
    assert found == NOT_ENABLED if mode == "off" else found.token == token_of("root")


def test_a_call_needs_a_token_that_is_still_valid():
    node = secured(ann=["etcd-read"])
    assert outcome(node, "Range", key=b"a") == (3, "etcdserver: user name is empty")
    assert outcome(node, "Range", key=b"a", token=token_of("ann")).count == 0
    settled(node, node.ask("DELETE", "/v1/users/ann", **as_user("root")))
    assert outcome(node, "Range", key=b"a", token=token_of("ann")) == (16, "etcdserver: invalid auth token")


READ, WRITE = "etcd-read app/", "etcd-write app/"
ALL = {"key": b"\0", "range_end": b"\0"}


@pytest.mark.parametrize(
    ("method", "fields", "enough", "too_little"),
    few_rows(
        [
            ("Range", {"key": b"app/1"}, [READ], [WRITE, "read", "read _etcd/", "etcd-read app/2"]),
            ("Range", {"key": b"app/", "range_end": b"app0"}, [READ], ["etcd-read app/1"]),
            ("Range", {"key": b"app/", "range_end": b"app1"}, ["etcd-read app"], [READ]),
            ("Range", ALL, ["etcd-read"], [READ]),
            ("Put", {"key": b"app/1"}, [WRITE], [READ, "write", "etcd-write b"]),
            ("Put", {"key": b"app/1", "prev_kv": True}, [READ, WRITE], [WRITE]),
            ("DeleteRange", ALL, ["etcd-write"], [WRITE, "etcd-read"]),
            ("Txn", {"compare": [{"key": b"app/1"}]}, [READ], [WRITE]),
            ("Txn", {"failure": [{"request_put": {"key": b"app/1"}}]}, [WRITE], [READ]),
            ("Compact", {"revision": 1}, ["etcd-write"], [WRITE]),
            ("Defragment", {}, ["admin"], ["etcd-read", "etcd-write"]),
        ],
        3,
    ),
)
def test_a_call_needs_its_grants(method, fields, enough, too_little):
    node = secured(ann=enough, bob=too_little)
    assert outcome(node, method, token=token_of("bob"), **fields) == DENIED
    assert not isinstance(outcome(node, method, token=token_of("ann"), **fields), tuple)


def test_only_the_members_are_listed_without_a_token():
    node = secured(ann=[])
    assert not isinstance(outcome(node, "MemberList"), tuple)
    for method in ("Status", "Alarm"):
        assert outcome(node, method) == (3, "etcdserver: user name is empty")
        assert not isinstance(outcome(node, method, token=token_of("ann")), tuple)
