"""The routes of experiments, over real state machines behind a router that answers at once."""

from typing import Any

import pytest

from kvstore.errors import NoLeader
from kvstore.store import commands
from tests.support.api_node import ApiNode, Reply

BUTTON = {
    "variants": {"old": 0, "green": {"weight": 1, "value": "#0a0"}},
    "target": {"country": {"in": ["de", "at"]}},
}
EVALUATE = "/ofrep/v1/evaluate/flags"


@pytest.fixture
def node() -> ApiNode:
    return ApiNode()


def write(node: ApiNode, name: str = "button", document: Any = BUTTON) -> Reply:
    reply = node.ask_json("PUT", f"/v1/experiments/{name}", document)
    assert reply.status == 200, reply.body
    return reply


def evaluate(node: ApiNode, name: str = "/button", **context: Any) -> Reply:
    return node.ask_json("POST", EVALUATE + name, {"context": context})


def test_experiments_are_documents(node: ApiNode) -> None:
    stored = write(node)
    assert stored.content == BUTTON | {"traffic": "100%", "hash": "fnv1a"}
    assert list(stored.content["variants"]) == ["old", "green"]
    shown = node.ask("GET", "/v1/experiments/button")
    assert (shown.content, shown.headers["ETag"]) == (stored.content, stored.headers["ETag"])
    assert node.value("_experiments/button") == shown.body
    write(node, "a")
    assert list(node.ask("GET", "/v1/experiments").content["experiments"]) == ["a", "button"]
    assert node.ask("DELETE", "/v1/experiments/button").content["deleted"] == 1
    assert node.ask("DELETE", "/v1/experiments/button").content["deleted"] == 0
    node.problem(node.ask("GET", "/v1/experiments/button"), 404, "not-found")
    assert evaluate(node, targetingKey="ann").status == 404


def test_a_write_that_is_sent_again_happens_once(node: ApiNode) -> None:
    first, again = (
        node.ask_json("PUT", "/v1/experiments/button", BUTTON, idempotency_key='"k"') for _ in range(2)
    )
    assert first.headers["ETag"] == again.headers["ETag"]
    assert "Idempotency-Replayed" not in first.headers
    assert again.headers["Idempotency-Replayed"] == "true"


def test_only_its_route_writes_an_experiment(node: ApiNode) -> None:
    assert "/v1/experiments" in node.problem(node.put("_experiments/x"), 400, "invalid-argument")["detail"]
    reply = node.ask_json("PUT", "/v1/experiments/x", BUTTON | {"traffic": "much"})
    assert node.problem(reply, 400, "invalid-argument")["field"] == "traffic"
    node.problem(node.ask_json("PUT", "/v1/experiments/a%20b", BUTTON), 400, "invalid-argument")
    assert node.value("_experiments/x") is None


# ---- OpenFeature ---------------------------------------------------------------------------------


def test_an_evaluation(node: ApiNode) -> None:
    revision = int(write(node).headers["KV-Revision"])
    assert evaluate(node, targetingKey="ann", country="de").content == {
        "key": "button",
        "value": "#0a0",
        "variant": "green",
        "reason": "SPLIT",
        "metadata": {"revision": revision},
    }
    outside = evaluate(node, targetingKey="ann", country="fr").content
    assert (outside["variant"], outside["value"], outside["reason"]) == ("old", "old", "DEFAULT")


@pytest.mark.parametrize(
    ("name", "body", "status", "code"),
    [
        ("none", b'{"context":{"targetingKey":"ann"}}', 404, "FLAG_NOT_FOUND"),
        ("button", b'{"context":{}}', 400, "TARGETING_KEY_MISSING"),
        ("button", b'{"context":{"targetingKey":""}}', 400, "TARGETING_KEY_MISSING"),
        ("button", b'{"context":{"targetingKey":7}}', 400, "TARGETING_KEY_MISSING"),
        ("button", b"{}", 400, "TARGETING_KEY_MISSING"),
        ("button", b"[]", 400, "TARGETING_KEY_MISSING"),
        ("button", b'{"context":["ann"]}', 400, "INVALID_CONTEXT"),
        ("button", b"{", 400, "PARSE_ERROR"),
        ("button", b"", 400, "PARSE_ERROR"),
    ],
)
def test_errors_are_worded_by_the_protocol(
    node: ApiNode, name: str, body: bytes, status: int, code: str
) -> None:
    write(node)
    json = {"Content-Type": "application/json"}
    reply = node.ask("POST", f"{EVALUATE}/{name}", body, json)
    assert (reply.status, reply.content["key"], reply.content["errorCode"]) == (status, name, code)
    assert reply.content["errorDetails"]
    if status == 400:
        of_all = node.ask("POST", EVALUATE, body, json)
        assert (of_all.status, of_all.content["errorCode"], "key" in of_all.content) == (400, code, False)


def test_all_at_once_and_only_what_is_new(node: ApiNode) -> None:
    write(node)
    write(node, "a", {"variants": {"x": 1}})
    first = evaluate(node, "", targetingKey="ann", country="de")
    assert [(each["key"], each["variant"]) for each in first.content["flags"]] == [
        ("a", "x"),
        ("button", "green"),
    ]
    tag = first.headers["ETag"]

    def again(country: str) -> Reply:
        context = {"targetingKey": "ann", "country": country}
        return node.ask_json("POST", EVALUATE, {"context": context}, if_none_match=tag)

    assert (again("de").status, again("de").body) == (304, b"")
    assert again("fr").status == 200
    write(node, "a", {"variants": {"y": 1}})
    assert again("de").status == 200


def test_until_all_experiments_are_here_nobody_is_evaluated(node: ApiNode) -> None:
    node.router.fail[node.router.shards()[0]] = NoLeader("nobody leads", retry_after=1)
    waiting = evaluate(node, targetingKey="ann")
    assert not waiting.is_there
    node.runtime.run(5.0)
    assert node.problem(waiting, 503, "not-ready")["retryable"]


def test_the_protocols_own_parameters_and_unquoted_tags_are_taken(node: ApiNode) -> None:
    write(node)
    first = evaluate(node, "?flagConfigEtag=a1&flagConfigLastModified=2027-01-31T00:00:00Z", targetingKey="a")
    assert first.status == 200
    body = {"context": {"targetingKey": "a"}}
    for given, status in (("a1", 200), (first.headers["ETag"].strip('"'), 304), ("*", 304)):
        assert node.ask_json("POST", EVALUATE, body, if_none_match=given).status == status


def test_values_and_lists_of_attributes_work_in_both_formats(node: ApiNode) -> None:
    value = {"sizes": [1, 2.5, None]}
    write(node, "a", {"variants": {"x": {"weight": 1, "value": value}}, "target": {"in": {"contains": "b"}}})
    body = {"context": {"targetingKey": "ann", "in": [["b"], {}, "b"]}}
    for ask in (node.ask_json, node.ask_msgpack):
        found = ask("POST", f"{EVALUATE}/a", body).content
        assert (found["value"], found["reason"]) == (value, "SPLIT")


def test_hashing_a_long_name_for_all_experiments_is_refused(node: ApiNode) -> None:
    for number in range(20):
        write(node, f"e{number}")
    refused = evaluate(node, "", targetingKey="k" * 60_000)
    assert (refused.status, refused.content.get("errorCode")) == (400, "INVALID_CONTEXT")
    assert "it may have 52428, because evaluation_bytes_max" in refused.content["errorDetails"]
    assert evaluate(node, "/e0", targetingKey="k" * 60_000).status == 200


def test_others_are_served_during_a_long_evaluation(node: ApiNode) -> None:
    for number in range(30):
        write(node, f"e{number}")
    assert evaluate(node, "/e0", targetingKey="ann").status == 200
    node.runtime.tick_s = 0.001
    long = node.begin("POST", EVALUATE, {"context": {"targetingKey": "ann"}})
    short = node.begin("POST", f"{EVALUATE}/e0", {"context": {"targetingKey": "ann"}})
    assert (long.is_there, short.is_there) == (False, True)
    node.runtime.turn()
    assert len(long.content["flags"]) == 30


def test_what_cannot_work_is_refused_and_goes_on_running_where_it_is_stored(node: ApiNode, caplog) -> None:
    stored = b'{"variants":{"a":50,"b":50},"traffic":"1%","hash":"fnv1a-mod100"}'
    key = b"_experiments/old"
    node.router.write(node.router.shard_of(key), commands.encode(None, [commands.put(key, stored)]), False, 1)
    reply = node.ask("PUT", "/v1/experiments/new", stored, content_type="application/json")
    assert node.problem(reply, 400, "invalid-argument")["field"] == "traffic"
    found = [evaluate(node, "/old", targetingKey=f"u{number}").content for number in range(300)]
    assert {each["variant"] for each in found if each["reason"] == "SPLIT"} == {"a", "b"}
    assert "the experiment old does not work as it is written: traffic" in caplog.text


# ---- flags ---------------------------------------------------------------------------------------


def test_a_flag_is_shown_as_it_was_written(node: ApiNode) -> None:
    shown = {"enabled": False, "traffic": "100%", "hash": "fnv1a"}
    assert write(node, "f", {"enabled": False}).content == shown
    assert node.ask("GET", "/v1/experiments/f").content == shown
    assert node.ask("GET", "/v1/experiments", accept="application/msgpack").content == {
        "experiments": {"f": shown}
    }


def test_an_excluded_id_is_excluded_as_text_too(node: ApiNode) -> None:
    write(node, "f", {"enabled": True, "target": {"customer": {"not_in": [7, 8]}}})
    found = [evaluate(node, "/f", customer=each).content["value"] for each in (7, "7", ["9", "8"], 9, "9")]
    assert found == [False, False, False, True, True]


def test_without_a_user_all_flags_are_evaluated_and_the_experiments_are_errors(node: ApiNode) -> None:
    write(node)
    write(node, "f", {"enabled": True})
    write(node, "g", {"variants": {"on": {"weight": 1, "value": True}}})
    write(node, "h", {"enabled": True, "traffic": "50%"})
    found = [each.get("value", each.get("errorCode")) for each in evaluate(node, "").content["flags"]]
    assert found == ["TARGETING_KEY_MISSING", True, True, "TARGETING_KEY_MISSING"]
