"""A body that is small, but would be large in memory, is refused before it is built."""

import json
import re
import tracemalloc
from typing import Any

import msgpack
import pytest

from kvstore.backup_format.undo import CHANGES_MAX
from kvstore.base.config import Limits
from kvstore.extensions.limits.policies import OWN_LIMITS_MAX
from kvstore.extensions.limits.requests import OneCheck, OwnLimit
from tests.support.api_node import ApiNode

EMPTY: list[Any] = [[]] * 340_000
ENCODERS = {
    "application/msgpack": msgpack.packb,
    "application/json": lambda content: json.dumps(content, separators=",:").encode(),
}


def test_every_route_that_decodes_a_large_body_counts_its_values() -> None:
    node, checked = ApiNode(), set()
    bodies = {media: encode(EMPTY) for media, encode in ENCODERS.items()}
    for route in node.api.routes:
        for media in route.body if isinstance(route.body, dict) else bodies:
            if route.body and route.body_limit and media in bodies:
                target = re.sub(r"\{\w+\}", "0", route.path)
                reply = node.ask(route.method, target, bodies[media], Content_Type=media)
                limit = node.problem(reply, 413, "too-large")["limit"]
                assert limit in ("body_values_max", "body_objects_max"), route.name
                checked.add(route.name)
    assert {"batch", "requests", "txn", "restore", "mirror", "limit_check"} <= checked


@pytest.mark.parametrize("media", ENCODERS)
def test_a_list_in_place_of_a_value_is_not_built(media: str) -> None:
    node, body = ApiNode(), ENCODERS[media]({"ops": [{"op": "put", "key": "a", "value": EMPTY}]})
    tracemalloc.start()
    try:
        reply = node.ask("POST", "/v1/batch", body, Content_Type=media)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert (reply.status, peak_bytes < 10 * len(body)) == (413, True)


def test_the_most_members_that_kvctl_sends_to_redis_undo_are_decoded() -> None:
    changes = [{"key": b"a", "members": [[b"ma", b""]] * 268}] * CHANGES_MAX
    reply = (node := ApiNode()).ask_msgpack("POST", "/v1/redis/0/undo", {"changes": changes, "last": 0})
    assert node.problem(reply, 400, "invalid-argument")["field"] == "last"


@pytest.mark.parametrize("media", ENCODERS)
def test_the_most_checks_with_all_their_fields_are_decoded(media: str) -> None:
    own = dict.fromkeys(OwnLimit.__annotations__, 1) | {"algorithm": "token-bucket", "period": "second"}
    check = dict.fromkeys(OneCheck.__struct_fields__) | {"cost": 1, "limits": [own] * OWN_LIMITS_MAX}
    body = ENCODERS[media]({"checks": [check] * Limits().checks_max})
    reply = (node := ApiNode()).ask("POST", "/v1/limits/check?enforce=1", body, Content_Type=media)
    assert node.problem(reply, 400, "invalid-argument")["parameter"] == "enforce"
