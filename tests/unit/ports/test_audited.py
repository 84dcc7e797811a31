"""Each route, method and command that changes something declares an audit line, or has a reason here."""

import logging

import pytest

import kvstore.ports.redis.engine.commands  # noqa: F401 - fills the table
from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.redis.engine.table import COMMANDS, NO_KEYS
from kvstore.wire.audit_messages import AuditRequest
from tests.support.api_node import ApiNode
from tests.support.etcd_calls import secured_etcd
from tests.support.users import as_user, settled, token_of

ROUTES = {
    "it writes only the keys that it names": """
        put delete incr touch batch txn cached_put cached_delete cached_batch""",
    "its inner requests have their own routes": "requests",
    "programs do it all day": """
        lease_grant lease_keepalive lease_keepalive_many lock unlock lock_keepalive campaign
        resign election_keepalive queue_put queue_take queue_ack queue_release queue_keepalive evaluate
        queue_put_many queue_turn schedule_put
        evaluate_all limit_check limit_peek limit_allowance""",
    "it continues a backup, whose beginning has a line": """
        backup_keepalive backup_release changes_cut changed_keys changed_leases changes_history
        report_follower""",
}
ETCD = {
    "it only reads": """
        Range RangeStream Watch LeaseTimeToLive LeaseLeases MemberList Status Alarm AuthStatus Leader Observe
        Check""",
    "programs do it all day": """
        Put LeaseGrant LeaseRevoke LeaseKeepAlive Authenticate Lock Unlock Campaign Proclaim Resign""",
}
REDIS = {"programs do it all day": "publish spublish script|load"}


def listed(reasons: dict[str, str]) -> set[str]:
    return set(" ".join(reasons.values()).split())


def test_no_route_is_forgotten() -> None:
    silent = {route.name for route in ApiNode().api.routes if route.method != "GET" and not route.audit}
    assert silent == listed(ROUTES)


def test_no_method_of_etcd_is_forgotten() -> None:
    assert {method.name for method in METHODS.values() if not method.audit} == listed(ETCD)


def test_no_redis_command_that_administers_or_writes_unnamed_keys_is_forgotten() -> None:
    wide = [
        command
        for command in COMMANDS.values()
        if "admin" in command.flags or ("write" in command.flags and command.key_positions == NO_KEYS)
    ]
    assert {command.name for command in wide if "audited" not in command.flags} == listed(REDIS)


def test_etcd_names_the_user_of_each_ranged_delete_that_ran() -> None:
    node, token = secured_etcd(ann=["etcd-write /"]), token_of("ann")
    node.call("Put", key=b"/a/1", token=token)
    node.call("DeleteRange", key=b"/single", token=token)
    node.call("DeleteRange", key=b"/a/", range_end=b"/a0", token=token)
    ran, other = ({"request_delete_range": {"key": key, "range_end": b"/x"}} for key in (b"/b\n", b"/c"))
    node.call("Txn", success=[{"request_txn": {"success": [ran]}}], failure=[other], token=token)
    node.call("Compact", revision=2, token=token_of("root"))
    node.call("Defragment", token=token_of("root"))
    lines = node.api.service.backend.access.audit.report(AuditRequest(0, 9, " etcd ")).lines
    assert [(line.user, line.facts) for line in lines[:-2]] == [
        ("ann", {"prefix": "/a/", "deleted": "1"}),
        ("ann", {"start": "/b\\n", "end": "/x", "deleted": "0"}),
    ]
    assert {line.action for line in lines} == {method.audit for method in METHODS.values()} - {""}


def test_a_token_in_the_wrong_place_stays_out_of_the_log(caplog: pytest.LogCaptureFixture) -> None:
    node, token = secured_etcd(), token_of("root")
    caplog.set_level(logging.INFO, "kvstore.audit")
    for target in (f"/v1/users/{token}", f"/v1/users/root?token={token}"):
        settled(node, node.ask("DELETE", target, **as_user("root")))
    assert (len(caplog.records), token in caplog.text) == (2, False)


def test_a_request_without_a_token_is_logged_in_plain_words() -> None:
    node = secured_etcd()
    settled(node, node.ask("GET", "/v1/info"))
    [line] = node.api.service.backend.access.audit.report(AuditRequest(0, 9, "refused")).lines
    assert line.facts["missing"] == "valid credentials"
