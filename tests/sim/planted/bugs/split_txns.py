"""Bugs of transactions and leases whose shards split."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from kvstore.errors import ShardSealed
from kvstore.node.leases import deletion
from kvstore.node.replication.routing.router import Router
from kvstore.node.txn.coordinator import ShardReply, Transactions
from kvstore.store import commands
from kvstore.store.kv.ops import PUT
from tests.sim.planted.plant import planted

TESTS = "tests/sim/stories/splits/test_txns.py::"


@planted(
    0,
    "a resent prepare that a sealed shard refuses counts as a no",
    shown_by=TESTS + "test_a_vote_that_was_lost_before_the_seal_is_asked_of_the_low_child",
)
def sealed_prepare_is_a_no() -> Iterator[None]:
    resend = Transactions._resend

    async def without_doubt(*arguments: Any) -> ShardReply:
        reply = await resend(*arguments)
        return ShardReply(None, ShardSealed()) if isinstance(reply.error, ShardSealed) else reply

    with patch.object(Transactions, "_resend", without_doubt):
        yield


@planted(
    0,
    "the end of a lease is done when one child of a registered shard has no keys left",
    shown_by=TESTS + "test_an_expired_lease_is_done_only_when_both_children_have_deleted_its_keys",
)
def lease_end_done_after_one_child() -> Iterator[None]:
    with patch.object(deletion, "_is_done", lambda finished, shard_count: any(finished)):
        yield


@planted(
    0,
    "a put that is attached to a lease in its own shard is passed on to a child as it is",
    shown_by=TESTS + "test_puts_that_meet_the_seal_find_their_lease_in_either_child",
)
def local_attachment_passed_on() -> Iterator[None]:
    write = Router.write

    def following(self: Router, shard: Any, command: bytes, *arguments: Any, **flags: bool) -> Any:
        identified, deadline, key = (*arguments, None)[:3]
        match commands.decode(command)[1]:
            case [[code, put_key, _, {"lease": _}]] if code == PUT:
                key = put_key
        return write(self, shard, command, identified, deadline, key, **flags)

    with patch.object(Router, "write", following):
        yield
