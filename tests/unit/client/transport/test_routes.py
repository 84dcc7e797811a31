import pytest

from kvstore.client.transport.codec import Garbled
from kvstore.client.transport.routes import (
    CLOCK_AGE_S_MAX,
    FETCH_GAP_S_MIN,
    ROUTES_AGE_S_MAX,
    SUSPECT_S_MAX,
    SUSPECT_S_MIN,
    Routes,
    address_of,
)
from kvstore.errors import InvalidArgument
from kvstore.placement import ShardMap
from tests.support.client_script import ENDPOINTS, routes_document


def known() -> Routes:
    routes = Routes(ENDPOINTS)
    routes.learn(routes_document(["n1", "n2", "n3", None]), 0.0)
    return routes


@pytest.mark.parametrize("endpoint", ["h:7401", "http://h:7401", " http://h:7401/ ", "HTTP://h:7401"])
def test_endpoints_are_understood_as_users_write_them(endpoint: str) -> None:
    assert address_of(endpoint) == "h:7401"


@pytest.mark.parametrize("endpoint", ["[::1]:7401", "[fe80::1%eth0]:1", "n1.internal.:1", "käse_1:1"])
def test_addresses_and_names_of_every_kind_are_endpoints(endpoint: str) -> None:
    assert address_of(endpoint) == endpoint


@pytest.mark.parametrize(
    "endpoint",
    ["h", ":7401", "h:", "h:x", "h:0", "h:70000", "", ".internal:7401", "a..b:1", "a:1 b:2",
     "::1:7401", "h:1/path", "ftp://h:1", "[h]:1", f"{'x' * 64}:1"],
)  # fmt: skip
def test_an_endpoint_that_is_none_is_refused(endpoint: str) -> None:
    with pytest.raises(InvalidArgument, match="endpoint"):
        address_of(endpoint)


def test_an_error_does_not_show_a_password() -> None:
    with pytest.raises(InvalidArgument) as caught:
        address_of("http://ann:secret@h:1")
    assert "secret" not in str(caught.value)


def test_slashes_at_the_end_of_an_endpoint_mean_nothing() -> None:
    assert address_of("h:1/") == address_of("http://h:1//") == "h:1"


def test_one_text_may_name_several_endpoints() -> None:
    assert Routes(["a:1,b:2, http://c:3/", "a:1,"]).addresses == ("a:1", "b:2", "c:3")


def test_a_client_that_asks_once_asks_the_first_endpoint() -> None:
    assert Routes(ENDPOINTS).order(None, 0.0)[0] == ENDPOINTS[0]


def test_no_endpoint_at_all_is_refused() -> None:
    with pytest.raises(InvalidArgument, match="at least one"):
        Routes([])
    with pytest.raises(InvalidArgument, match="at least one"):
        Routes([" , "])


def test_the_shard_of_a_key_is_the_one_the_cluster_computes() -> None:
    routes, shard_map = known(), ShardMap(4)
    for number in range(200):
        key = f"key{number}".encode()
        assert routes.shard_of(key) == shard_map.shard_of(key)


def test_keys_with_one_hash_tag_have_one_shard() -> None:
    routes = known()
    assert len({routes.shard_of(f"{name}/{{user}}".encode()) for name in "abcdefgh"}) == 1


def test_the_leader_is_asked_first_and_every_node_is_named_once() -> None:
    routes = known()
    for shard, address in enumerate(ENDPOINTS):
        order = routes.order(shard, 0.0)
        assert order[0] == address
        assert sorted(order) == sorted(ENDPOINTS)


def test_requests_without_a_leader_are_spread_over_all_nodes() -> None:
    routes = known()
    assert {routes.order(3, 0.0)[0] for _ in range(3)} == set(ENDPOINTS)


def test_a_node_that_failed_is_asked_last_even_if_it_leads() -> None:
    routes = known()
    routes.note_failure(ENDPOINTS[0], 0.0)
    assert routes.order(0, 0.1)[-1] == ENDPOINTS[0]
    assert routes.order(0, SUSPECT_S_MIN + 0.1)[0] == ENDPOINTS[0]


def test_a_node_that_keeps_failing_is_shunned_longer_up_to_a_bound() -> None:
    routes, now = known(), 0.0
    for _ in range(20):
        routes.note_failure(ENDPOINTS[0], now)
    assert routes.order(0, SUSPECT_S_MAX - 0.1)[0] != ENDPOINTS[0]
    assert routes.order(0, SUSPECT_S_MAX + 0.1)[0] == ENDPOINTS[0]


def test_an_answer_clears_a_nodes_record() -> None:
    routes = known()
    routes.note_failure(ENDPOINTS[0], 0.0)
    routes.note_answer(ENDPOINTS[0])
    assert routes.order(0, 0.0)[0] == ENDPOINTS[0]


def test_routes_are_fetched_when_missing_old_or_doubted_and_not_too_often() -> None:
    routes = Routes(ENDPOINTS)
    assert routes.is_fetch_due(0.0)
    assert not routes.is_fetch_due(FETCH_GAP_S_MIN / 2), "somebody is at it"
    routes.learn(routes_document(), 1.0)
    assert not routes.is_fetch_due(2.0)
    routes.invalidate()
    assert routes.is_fetch_due(2.0)
    routes.learn(routes_document(), 2.1)
    assert not routes.is_fetch_due(2.0 + ROUTES_AGE_S_MAX)
    assert routes.is_fetch_due(2.2 + ROUTES_AGE_S_MAX)


def test_seeds_stay_in_the_list_when_nodes_announce_other_addresses() -> None:
    routes = Routes(["localhost:7401"])
    routes.learn(routes_document(), 0.0)
    assert routes.addresses == (*ENDPOINTS, "localhost:7401")


@pytest.mark.parametrize(
    "change",
    [
        {"shards": None},
        {"shards": []},
        {"nodes": [{"id": "n1"}]},
        {"nodes": [{"id": "n1", "client": "nowhere"}]},
        {"shards": [{"id": 0, "start": "zz"}]},
        {"shards": [{"id": 0, "start": "8000000000000000"}]},
    ],
)
def test_routes_that_make_no_sense_change_nothing(change: dict[str, object]) -> None:
    routes = known()
    with pytest.raises(Garbled):
        routes.learn(routes_document() | change, 1.0)
    assert routes.leader_of(1) == ENDPOINTS[1]


def test_a_clock_is_believed_while_it_is_fresh_and_never_goes_back() -> None:
    routes = known()
    assert routes.clock_of(0, 1.0) == 1000
    routes.learn_clock(0, 900, 2.0)
    assert routes.clock_of(0, 2.0) == 1000
    routes.learn_clock(0, 1500, 3.0)
    assert routes.clock_of(0, 3.0 + CLOCK_AGE_S_MAX) == 1500
    assert routes.clock_of(0, 3.1 + CLOCK_AGE_S_MAX) is None


def test_a_forgotten_leader_is_not_asked_first() -> None:
    routes = known()
    routes.forget_leader(0)
    assert routes.leader_of(0) is None
    assert routes.is_fetch_due(1.0)


def of_cores() -> Routes:
    """Routes from a node that has no replica of shard 0, and sees an election in shard 1."""
    document = routes_document([None, None, "a", "a"])
    names = [machine + core for machine in "abc" for core in ("", "+2", "+3")]
    document["nodes"] = [{"id": name, "client": f"{name[0]}:{name[2:] or 1}"} for name in names]
    document["shards"][0] |= {"replicas": ["a+2", "b+3", "c"], "clock_ms": None}
    document["shards"][1] |= {"replicas": ["a", "b", "c"]}
    routes = Routes(["b:1"])
    routes.learn(document, 0.0)
    return routes


def test_a_replica_stands_in_for_a_leader_of_which_the_answering_node_cannot_know() -> None:
    assert of_cores().leader_of(0) in ("a:2", "b:3", "c:1")
    assert of_cores().leader_of(1) is None


def test_after_a_failure_other_machines_are_tried_before_other_cores() -> None:
    routes = of_cores()
    routes.note_failure("a:2", 0.0)
    for _ in routes.addresses:
        assert [address[0] for address in routes.order(None, 0.1)[-3:]] == ["a"] * 3
    assert routes.order(2, 0.1)[0] == "a:1", "a leader is still tried, because only one core may have failed"
