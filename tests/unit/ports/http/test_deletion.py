"""`GET /v1/deletion`: the way to the last value of a deleted key."""

from tests.support.api_node import ApiNode


def deleted_at(node, key="k"):
    return node.ask("GET", f"/v1/deletion?key={key}").content["revision"]


def test_the_revision_is_that_of_the_last_deletion_of_an_absent_key():
    node = ApiNode()
    assert deleted_at(node) is None
    for target, count in (("/v1/kv/k", 1), ("/v1/kv?prefix=k&confirm=*", 16), ("/v1/kv/k", 20)):
        for number in range(count):
            node.ask("PUT", "/v1/kv/k", b"%d" % number)
        assert deleted_at(node) is None
        node.ask("DELETE", target)
        assert node.ask("GET", f"/v1/kv/k?revision={deleted_at(node) - 1}").body == b"%d" % (count - 1)
        assert node.ask("GET", f"/v1/kv/k?revision={deleted_at(node)}").status == 404
    assert deleted_at(node, "k%00") is None


def test_a_key_is_required():
    node = ApiNode()
    for query in ("", "?key="):
        node.problem(node.ask("GET", f"/v1/deletion{query}"), 400, "invalid-argument")


def test_earlier_deletions_are_found_although_the_key_exists():
    node, deletions = ApiNode(), [None]
    for _ in range(3):
        created = node.ask("PUT", "/v1/kv/k", b"v").content["revision"]
        assert deleted_at(node, f"k&before={created}") == deletions[-1]
        node.ask("DELETE", "/v1/kv/k")
        deletions.append(deleted_at(node))
    node.ask("PUT", "/v1/kv/k", b"v")
    assert [deleted_at(node, f"k&before={each}") for each in (0, *deletions[1:], 1 << 62)] == [
        None,
        *deletions,
    ]
