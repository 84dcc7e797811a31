"""Documents, and a node's copy of them, across splits."""

import pytest

from kvstore.base.runtime.promises import spawn
from kvstore.service.documents.copy import DocumentCopy
from kvstore.store import StoreLimits, commands
from tests.support.api_node import ApiNode
from tests.unit.service.number_documents import KIND, PREFIX

NAMES = [f"d{number:02}" for number in range(12)]


def write(node, name, value):
    """Put or delete a document as another node would. Nothing runs on this node's loop."""
    key = PREFIX + name.encode()
    op = commands.delete(key) if value is None else commands.put(key, b"%d" % value)
    node.router.write(node.router.shard_of(key), commands.encode(None, [op]), False, 1, key).result()


def copy_of(node):
    for name in NAMES:
        write(node, name, 1)
    return DocumentCopy(KIND, node.router, node.watches, node.runtime)


def complete(node, copy):
    asked = spawn(copy.until_complete(node.runtime.now() + 1))
    node.runtime.run(0.5)
    asked.result()


def test_a_copy_follows_the_children_without_listing_again():
    node, changes = ApiNode(2), []
    copy = copy_of(node)
    complete(node, copy)
    copy.on_change.append(changes.append)
    node.router.calls.clear()
    for name in NAMES:
        write(node, name, 2)
    node.router.split(7)
    node.runtime.time_s += 2
    assert copy.is_complete, "also before the feeds have moved"
    for name in NAMES:
        write(node, name, 3)
    write(node, NAMES[0], None)
    node.runtime.run(2.0)
    assert copy.is_complete
    assert copy.active == dict.fromkeys(NAMES[1:], b"3")
    assert sorted(changes) == sorted([*NAMES, *NAMES, NAMES[0]])
    assert not [query for _, _, query in node.router.calls if query[0] == "scan"]


@pytest.mark.parametrize("is_known", [True, False])
def test_a_copy_that_starts_after_a_split_lists_the_children(is_known):
    node = ApiNode(2)
    copy = copy_of(node)
    node.router.split(7, is_known=is_known)
    complete(node, copy)
    assert copy.active == dict.fromkeys(NAMES, b"1")


def test_a_shard_that_splits_after_its_listing_is_followed_in_its_children():
    node = ApiNode(1)
    copy = copy_of(node)
    node.router.held = []
    asked = spawn(copy.until_complete(node.runtime.now() + 1))
    node.runtime.turn()
    [scan], node.router.held = node.router.held, None
    scan()
    node.router.split(4)
    for name in NAMES:
        write(node, name, 2)
    node.runtime.run(0.5)
    asked.result()
    assert copy.active == dict.fromkeys(NAMES, b"2")


def test_children_are_listed_again_if_they_have_compacted_what_the_copy_missed():
    node = ApiNode(1, StoreLimits(history_revisions=2))
    copy = copy_of(node)
    complete(node, copy)
    node.router.split(2)
    write(node, NAMES[0], None)
    for value in (2, 3):
        for name in NAMES[1:]:
            write(node, name, value)
    node.runtime.run(1.0)
    assert copy.is_complete
    assert copy.active == dict.fromkeys(NAMES[1:], b"3")


def test_every_route_of_documents_passes_a_seal_that_the_node_has_not_heard_of():
    node, route, policy = ApiNode(1), "/v1/limits/policies", {"by": "user", "rate": "1/s"}
    for name in NAMES:
        node.ask_json("PUT", f"{route}/{name}", policy)
    # A waiting feed would tell the node of each seal at once.
    node.router.waiting.clear()
    node.router.wait_then = lambda *arguments: None
    node.router.split(2, is_known=False)
    assert list(node.ask("GET", route).content["policies"]) == NAMES
    node.router.split(4, is_known=False)
    assert node.ask("GET", f"{route}/d00").status == 200
    node.router.split(8, is_known=False)
    assert node.ask_json("PUT", f"{route}/d00", policy).status == 200
    node.router.split(16, is_known=False)
    assert node.ask("DELETE", f"{route}/d00").status == 200
