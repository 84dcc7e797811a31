"""The request with which a closing client ends its session."""

import asyncio
import json

import pytest

from kvstore.client import AsyncClient, Client, api_calls, op
from kvstore.client.transport.exchange import Event, Failure, Fault, Send
from kvstore.client.transport.plan import ClientCore
from kvstore.client.transport.session import SESSION_END_S, end_session
from kvstore.errors import Conflict
from tests.support.client_script import ENDPOINTS, Script, known_core
from tests.support.live_cluster import Answer, LiveCluster, Seen

WRITTEN = {"revision": 7, "version": 1, "created": True}


def written(core: ClientCore, shard: int = 2) -> None:
    script = Script(core, op.put("key", b"v").as_call())
    script.reply(200, WRITTEN, kv_shard=str(shard), kv_clock="5")


def end_request(core: ClientCore) -> Send | None:
    """The request that ends the session. Its answer is lost."""
    plan = end_session(core)
    try:
        effect = next(plan)
    except StopIteration:
        return None
    assert isinstance(effect, Send)
    with pytest.raises(StopIteration):
        plan.send(Event(1.0, 0.5, failure=Failure(Fault.LOST, "gone")))
    return effect


def test_it_names_what_is_acknowledged_and_where_to_the_node_that_answered_last() -> None:
    core = known_core()
    for shard in (2, 0, 2):
        written(core, shard)
    sent = end_request(core)
    assert sent is not None
    assert (sent.address, sent.timeout_s) == (ENDPOINTS[0], SESSION_END_S)
    assert (sent.request.method, sent.request.target) == ("POST", "/v1/batch")
    assert json.loads(sent.request.body) == {"ops": [], "shards": [0, 2]}
    wanted = {"KV-Session": "session0", "KV-Sequence": "4", "KV-Acked-Below": "4"}
    assert wanted.items() <= sent.request.headers.items()


def test_an_open_write_is_not_acknowledged() -> None:
    core = known_core()
    written(core)
    still_open = Script(core, op.put("other", b"v").as_call())
    sent = end_request(core)
    assert not still_open.is_over
    assert sent is not None
    assert (sent.request.headers["KV-Sequence"], sent.request.headers["KV-Acked-Below"]) == ("3", "2")


def test_a_client_that_wrote_nothing_sends_nothing() -> None:
    core = known_core()
    assert end_request(core) is None
    script = Script(core, api_calls.get("key").as_call())
    script.problem(404, "key-not-found", headers={"kv_shard": "1", "kv_clock": "5"})
    assert end_request(core) is None


def test_a_write_that_no_shard_answered_leaves_nothing_to_say() -> None:
    core = known_core()
    script = Script(core, op.put("key", b"v").as_call(), 1.0)
    script.problem(503, "no-leader", headers={"kv_shard": "1", "kv_clock": "5"})
    assert end_request(core) is None


def test_a_refusal_is_a_result_that_is_kept_too() -> None:
    core = known_core()
    script = Script(core, op.put("key", b"v", if_absent=True).as_call())
    with pytest.raises(Conflict):
        script.problem(412, "precondition-failed", headers={"kv_shard": "1", "kv_clock": "5"})
    assert end_request(core) is not None


def test_it_is_said_once() -> None:
    core = known_core()
    written(core)
    assert end_request(core) is not None
    assert end_request(core) is None


# On real sockets.


def acknowledged(cluster: LiveCluster) -> list[Seen]:
    return [seen for seen in cluster.requests("POST", "/v1/batch") if b"shards" in seen.body]


def test_closing_a_client_acknowledges_its_last_writes() -> None:
    with LiveCluster(2) as cluster:
        with Client(*cluster.endpoints) as kv:
            for number in range(10):
                kv.put(f"key{number}", b"v")
            assert not acknowledged(cluster)
        kv.close()
        [seen] = acknowledged(cluster)
        assert len(json.loads(seen.body)["shards"]) > 1
        assert seen.headers["kv-acked-below"] == "11"
        with Client(*cluster.endpoints) as kv:
            kv.get("key0")
        assert len(acknowledged(cluster)) == 1


async def test_closing_an_async_client_acknowledges_its_last_writes() -> None:
    with LiveCluster(2) as cluster:
        async with AsyncClient(*cluster.endpoints) as kv:
            await kv.put("key", b"v")
        await kv.close()
        assert len(acknowledged(cluster)) == 1


async def test_an_async_client_whose_end_is_cancelled_says_it_all_the_same() -> None:
    loop = asyncio.get_running_loop()
    with LiveCluster(1) as cluster:
        kv = AsyncClient(*cluster.endpoints)

        async def work() -> None:
            task = asyncio.current_task()
            assert task is not None
            async with kv:
                await kv.put("key", b"v")
                loop.call_soon(task.cancel)

        with pytest.raises(asyncio.CancelledError):
            await asyncio.create_task(work())
        await kv.close()
        assert len(acknowledged(cluster)) == 1


def test_a_session_end_that_is_refused_or_lost_is_no_error() -> None:
    for answer in (Answer(500, {}), None):
        with LiveCluster(1) as cluster, Client(*cluster.endpoints) as kv:
            kv.put("key", b"v")
            if answer is not None:
                cluster.before = lambda seen, answer=answer: answer
            else:
                cluster.stop()


def test_a_reply_without_a_shard_is_not_remembered() -> None:
    core = known_core()
    script = Script(core, api_calls.delete_range("a"))
    script.reply(200, {"deleted": 3})
    assert end_request(core) is None
