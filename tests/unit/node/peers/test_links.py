"""Links between nodes over real sockets on the loopback."""

import asyncio
import logging
import os
import socket

import aiohttp
import pytest
import uvloop

from kvstore.base.runtime.protocols import Lane
from kvstore.node.peers import links
from kvstore.node.peers.links import PATH, STRANGERS_MAX, LinkSettings
from kvstore.types import NodeId
from kvstore.wire.peer import AddressBook, Hello, Refusal, decode, encode
from tests.support.http_socket import until
from tests.unit.node.peers.linked_nodes import N1, N2, N3, QUICK, Node, running

PATIENT = LinkSettings(retry_min_s=0.01, retry_max_s=0.05, silence_s=3600)
HASTY = LinkSettings(retry_min_s=0.01, retry_max_s=0.02, silence_s=0.05)


async def test_a_peer_is_looked_for_where_the_seed_list_says_too_and_the_problem_is_reported() -> None:
    a, b = Node(N1), Node(N2)
    await b.listen()
    nowhere = "127.0.0.1:1"
    a.links.set_addresses({N2: nowhere})
    async with asyncio.TaskGroup() as group:
        lost = group.create_task(a.links.run())
        await until(lambda: N2 in a.links.problems)
        assert a.links.problems[N2].startswith(f"no link to {nowhere}: ")
        lost.cancel()
    a.links._seeds = {N2: f"127.0.0.1:{b.port}"}
    async with asyncio.TaskGroup() as group:
        found = group.create_task(a.links.run())
        await until(lambda: a.links.is_connected(N2))
        assert not a.links.problems
        found.cancel()
    await b.links.close()


async def test_a_removed_node_is_dialled_when_it_calls() -> None:
    """The removed node learns of its removal over that link. Otherwise the next dial would be in an hour."""
    rarely = LinkSettings(retry_min_s=3600, retry_max_s=3600, retry_removed_s=3600)
    a, gone, back = Node(N1, settings=rarely), Node(N2), Node(N2)
    a.handshake.cluster_id = back.handshake.cluster_id = b"a" * 16
    a.handshake.is_removed = lambda node: node == N2
    await gone.listen()
    await gone.links.close()
    async with running(a):
        a.knows(gone)
        await asyncio.sleep(0.1)
        await back.listen(gone.port)
        async with running(back):
            back.knows(a)
            await until(lambda: (N2, True) in a.changes)
        assert not a.links.is_connected(N2), "there is one lane to it"


async def test_frames_arrive_in_order_on_their_lane_in_both_directions() -> None:
    a, b = Node(N1), Node(N2)
    async with running(a, b):
        await until(lambda: a.links.is_connected(N2) and b.links.is_connected(N1))
        await until(lambda: all(link.is_up for link in a.links._out[N2].values()))
        for number in range(100):
            assert a.links.send(N2, Lane.APPEND, b"%d" % number)
        assert a.links.send(N2, Lane.SNAPSHOT, b"bulk")
        assert b.links.send(N1, Lane.CONTROL, b"beat")
        await until(lambda: len(b.frames) == 101 and a.frames)
        appended = [frame for _node, lane, frame in b.frames if lane is Lane.APPEND]
        assert appended == [b"%d" % number for number in range(100)]
        assert (N1, Lane.SNAPSHOT, b"bulk") in b.frames
        assert a.frames == [(N2, Lane.CONTROL, b"beat")]


async def test_a_node_is_notified_of_the_other_sides_hello_and_of_links_up_and_down() -> None:
    a, b = Node(N1), Node(N2)
    async with running(a, b):
        await until(lambda: a.links.is_connected(N2) and len(b.hellos) >= 3)
        assert {hello.node for hello in b.hellos} == {N1}
        assert b.hellos[0].address.client == "127.0.0.1:1"
        a.links.set_addresses({})
        assert not a.links.is_connected(N2)
        assert a.changes == [(N2, True), (N2, False)]


async def test_sending_to_a_node_without_a_link_drops_and_counts() -> None:
    a = Node(N1)
    a.links.set_addresses({N2: "127.0.0.1:1"})
    assert not a.links.send(N2, Lane.CONTROL, b"x")
    assert not a.links.send(N3, Lane.CONTROL, b"x")
    assert a.links.counters.frames_dropped == 2


async def test_a_link_comes_back_after_the_peer_restarted_on_the_same_address() -> None:
    a, b = Node(N1), Node(N2)
    async with running(a):
        await b.listen()
        a.knows(b)
        await until(lambda: a.links.is_connected(N2))
        await b.links.close()
        await until(lambda: not a.links.is_connected(N2))
        again = Node(N2)
        await again.listen(b.port)
        await until(lambda: a.links.is_connected(N2))
        assert a.links.send(N2, Lane.CONTROL, b"hello again")
        await until(lambda: again.frames)
        await again.links.close()


async def test_an_unreachable_peer_is_named_once_and_an_address_that_is_none_stops_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.WARNING)
    a, b = Node(N1), Node(N2)
    await b.listen()
    async with running(a):
        a.links.set_addresses({N3: "127.0.0.1:1", N2: "no such address"})
        await until(lambda: "n3" in caplog.text and "no such address" in caplog.text)
        await asyncio.sleep(0.1)
        a.links.set_addresses({N3: "127.0.0.1:1", N2: f"127.0.0.1:{b.port}"})
        await until(lambda: a.links.is_connected(N2))
    complaints = [record.getMessage() for record in caplog.records]
    assert [text for text in complaints if "n3" in text] == [
        "peer n3: no link to 127.0.0.1:1: Connect call failed ('127.0.0.1', 1)"
    ]
    assert len([text for text in complaints if "no such address" in text]) == 1
    await b.links.close()


async def test_a_changed_address_is_dialled_at_once() -> None:
    a, b, moved = Node(N1), Node(N2), Node(N2)
    await b.listen()
    await moved.listen()
    async with running(a):
        a.knows(b)
        await until(lambda: a.links.is_connected(N2))
        a.knows(moved)
        await until(lambda: a.links.is_connected(N2))
        a.links.send(N2, Lane.CONTROL, b"where are you")
        await until(lambda: moved.frames)
        assert not b.frames
    await b.links.close()
    await moved.links.close()


async def test_another_cluster_is_refused_with_a_reason_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.WARNING)
    a, b = Node(N1, "demo"), Node(N2, "other")
    async with running(a, b):
        await until(lambda: b.links.counters.refusals >= 9)
        assert not a.links.is_connected(N2)
        assert not b.links.is_connected(N1)
    mine = [record.getMessage() for record in caplog.records]
    assert mine.count("peer n1: node n1 belongs to cluster 'demo', this node to 'other'") == 1
    refused = [text for text in mine if "refused by the node at" in text and "'demo'" in text]
    assert len(refused) == len(set(refused)) <= 2


async def test_an_unknown_node_is_refused() -> None:
    a, b = Node(N1), Node(N2)
    b.known = {N3}
    async with running(a, b):
        await until(lambda: b.links.counters.refusals >= 3)
        assert not a.links.is_connected(N2)


async def test_an_address_that_belongs_to_another_node_is_no_link() -> None:
    a, c = Node(N1), Node(N3)
    await c.listen()
    async with running(a):
        a.links.set_addresses({N2: f"127.0.0.1:{c.port}"})
        await until(lambda: len(c.hellos) >= 3)
        assert not a.links.is_connected(N2)
    await c.links.close()


async def test_after_becoming_a_member_links_to_another_clusters_member_are_gone() -> None:
    a, b = Node(N1), Node(N2)
    async with running(a, b):
        await until(lambda: a.links.is_connected(N2) and b.links.is_connected(N1))
        a.handshake.cluster_id, b.handshake.cluster_id = b"a" * 16, b"b" * 16
        a.links.reset()
        await until(lambda: a.links.counters.refusals and b.links.counters.refusals)
        assert not a.links.is_connected(N2)
        assert not b.links.is_connected(N1)


async def test_a_malformed_frame_closes_the_link_and_others_go_on() -> None:
    a, b = Node(N1), Node(N2)

    def strict(node: NodeId, lane: Lane, frame: bytes) -> None:
        decode(frame)
        b.frames.append((node, lane, frame))

    b.on_frame = strict
    async with running(a, b):
        await until(lambda: a.links.is_connected(N2))
        connects = a.links.counters.connects
        a.links.send(N2, Lane.APPEND, b"rubbish")
        await until(lambda: a.links.counters.connects > connects)
        await until(lambda: a.links.is_connected(N2))
        good = encode([AddressBook(())])
        a.links.send(N2, Lane.APPEND, good)
        await until(lambda: b.frames)
        assert b.frames == [(N1, Lane.APPEND, good)]


async def test_a_fault_while_handling_a_frame_reaches_the_owner_of_the_loop() -> None:
    a, b = Node(N1), Node(N2)
    faults: list[dict[str, object]] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: faults.append(context))

    def broken(*frame: object) -> None:
        raise AssertionError("our own mistake")

    b.on_frame = broken
    async with running(a, b):
        await until(lambda: a.links.is_connected(N2))
        a.links.send(N2, Lane.CONTROL, b"x")
        await until(lambda: faults)
    assert isinstance(faults[0]["exception"], AssertionError)


async def test_a_peer_that_does_not_read_fills_a_bounded_outbox_and_the_rest_is_dropped() -> None:
    settings = LinkSettings(retry_min_s=0.01, outbox_frames_max=8, outbox_bytes_max=4 << 20)
    a = Node(N1, settings=settings)
    released = asyncio.Event()

    async def deaf(request: aiohttp.web.Request) -> aiohttp.web.StreamResponse:
        ws = aiohttp.web.WebSocketResponse(max_msg_size=0)
        await ws.prepare(request)
        hello = decode(await ws.receive_bytes())[0]
        assert isinstance(hello, Hello)
        await ws.send_bytes(encode([Node(N2).handshake.hello(Lane(hello.lane))]))
        request.transport.pause_reading()  # type: ignore[union-attr]
        await released.wait()
        request.transport.resume_reading()  # type: ignore[union-attr]
        while (message := await ws.receive()).type is aiohttp.WSMsgType.BINARY:
            received.append(message.data)
        return ws

    received: list[bytes] = []
    application = aiohttp.web.Application()
    application.router.add_get(PATH, deaf)
    runner = aiohttp.web.AppRunner(application, shutdown_timeout=0.1)
    await runner.setup()
    await aiohttp.web.TCPSite(runner, "127.0.0.1", 0).start()
    async with running(a):
        a.links.set_addresses({N2: f"127.0.0.1:{runner.addresses[0][1]}"})
        await until(lambda: a.links.is_connected(N2))
        frames = [bytes([number]) * 300_000 for number in range(100)]
        accepted = [frame for frame in frames if a.links.send(N2, Lane.APPEND, frame)]
        assert 8 < len(accepted) < 100
        assert a.links.counters.frames_dropped == 100 - len(accepted)
        released.set()
        await until(lambda: len(received) == len(accepted))
        assert received == accepted
        assert a.links.send(N2, Lane.APPEND, b"room again")
        await until(lambda: received[-1] == b"room again")
    await runner.cleanup()


async def test_a_peer_that_says_something_else_first_is_cut_off() -> None:
    b = Node(N2)
    await b.listen()
    async with aiohttp.ClientSession() as session:
        for first in (b"rubbish", encode([AddressBook(())]), encode([])):
            async with session.ws_connect(f"http://127.0.0.1:{b.port}{PATH}") as ws:
                await ws.send_bytes(first)
                assert (await ws.receive()).type is not aiohttp.WSMsgType.BINARY
    assert not b.hellos
    await b.links.close()


async def test_a_second_link_from_the_same_peer_replaces_the_first() -> None:
    a, b = Node(N1), Node(N2)
    await b.listen()
    url = f"http://127.0.0.1:{b.port}{PATH}"
    async with aiohttp.ClientSession() as session:
        first = await session.ws_connect(url)
        await first.send_bytes(encode([a.handshake.hello(Lane.CONTROL)]))
        assert isinstance(decode(await first.receive_bytes())[0], Hello)
        second = await session.ws_connect(url)
        await second.send_bytes(encode([a.handshake.hello(Lane.CONTROL)]))
        assert isinstance(decode(await second.receive_bytes())[0], Hello)
        await second.send_bytes(b"newest life")
        assert (await first.receive()).type is not aiohttp.WSMsgType.BINARY
        await until(lambda: b.frames)
        await first.close()
        await second.close()
    await b.links.close()


async def test_a_call_that_was_meant_for_another_node_leaves_the_link_alone() -> None:
    """n2 now has the former address of n3, which n1 keeps dialling to reach n3."""
    a, b = Node(N1), Node(N2)
    await b.listen()
    async with running(a):
        a.knows(b)
        await until(lambda: a.links.counters.connects == len(Lane))
        a.links.set_addresses(dict.fromkeys((N2, N3), f"127.0.0.1:{b.port}"))
        await until(lambda: len(b.hellos) >= 5 * len(Lane))
        assert a.changes == [(N2, True)]
        assert a.links.send(N2, Lane.SNAPSHOT, b"still there")
        await until(lambda: b.frames)
    await b.links.close()


async def test_a_node_that_finds_itself_at_an_old_address_suspects_no_other_process(caplog) -> None:
    a = Node(N1)
    async with running(a):
        a.links.set_addresses({N3: f"127.0.0.1:{a.port}"})
        await until(lambda: N3 in a.links.problems)
    assert caplog.messages == [f"peer n3: the node at 127.0.0.1:{a.port} is n1"]


async def test_a_second_process_of_a_running_node_is_refused_and_stops() -> None:
    original, b = Node(N1), Node(N2, settings=PATIENT)
    clone = Node(N1, settings=HASTY, epoch=8)
    async with running(original, b), running(clone):
        await until(lambda: original.links.counters.connects == len(Lane))
        clone.knows(b)
        await until(lambda: clone.failures or clone.changes)
        assert (original.changes, original.failures, clone.changes) == ([(N2, True)], [], [])
        assert {hello.epoch for hello in b.hellos} == {7}
        assert str(clone.failures[0]).startswith("refused by node n2: node n1 runs twice: at 127.0.0.1:0")
        assert not clone.failures[0].was_accepted


@pytest.mark.parametrize("is_dialled", [False, True])
@pytest.mark.parametrize(("other", "counts"), [(N3, True), (NodeId("n1+2"), False)])
async def test_a_refused_process_knows_whether_another_machine_has_accepted_it(other, counts, is_dialled):
    original, b, c = Node(N1), Node(N2, settings=PATIENT), Node(other)
    second = Node(N1, settings=HASTY, epoch=8)
    second.known.add(other)
    async with running(original, b), running(second), running(c):
        await until(lambda: original.links.counters.connects == len(Lane))
        if is_dialled:
            c.knows(second)
            await until(lambda: c.links.send(N1, Lane.CONTROL, b"beat") and second.frames)
        else:
            second.knows(c)
            await until(lambda: second.changes)
        second.knows(b)
        await until(lambda: second.failures)
    assert second.failures[0].was_accepted == counts


@pytest.mark.parametrize(
    ("refuser_hears", "counts"), [("another", False), ("the same", True), ("none", True)]
)
async def test_the_acceptance_of_a_duplicate_does_not_count(refuser_hears, counts) -> None:
    original, refuser, acceptor = Node(N1), Node(N2, settings=PATIENT), Node(N3, epoch=9)
    second, another = Node(N1, settings=HASTY, epoch=8), Node(N3)
    async with running(original, refuser), running(second, acceptor), running(another):
        if heard := {"another": another, "the same": acceptor}.get(refuser_hears):
            heard.knows(refuser)
        await until(lambda: len(refuser.hellos) >= len(Lane) * (2 if heard else 1) and second.changes)
        second.knows(refuser, acceptor)
        await until(lambda: second.failures)
    assert second.failures[0].was_accepted == counts


async def test_an_acceptance_by_the_refusing_node_counts_also_after_its_restart() -> None:
    original, before = Node(N1, settings=HASTY), Node(N2)
    copy, restarted = Node(N1, epoch=8), Node(N2, settings=PATIENT, epoch=9)
    async with running(original, before), running(copy, restarted):
        await until(lambda: original.changes and len(restarted.hellos) >= len(Lane))
        original.knows(restarted)
        await until(lambda: original.failures)
    assert original.failures[0].was_accepted


async def test_the_backlog_of_an_ended_process_keeps_its_successor_out_but_does_not_stop_it() -> None:
    ended, b = Node(N1), Node(N2, settings=PATIENT)
    restarted = Node(N1, settings=HASTY, epoch=8)
    async with running(b), running(restarted):
        async with running(ended):
            ended.knows(b)
            await until(lambda: len(b.hellos) == len(Lane))
            ended.links._stop_dialling(ended.links._out[N2][Lane.CONTROL])
            await until(lambda: len([*b.links._in_links]) < len(Lane))
            restarted.knows(b)
            await until(lambda: b.links.counters.refusals >= 30 * len(Lane))  # For 0.15 s or more.
            assert (restarted.changes, restarted.failures) == ([], [])
        await until(lambda: restarted.links.is_connected(N2))


async def test_a_refusal_that_is_read_after_a_pause_does_not_stop_the_process(monkeypatch) -> None:
    original, b = Node(N1), Node(N2, settings=PATIENT)
    paused = Node(N1, settings=LinkSettings(retry_min_s=3600, retry_max_s=3600, silence_s=600), epoch=8)
    pauses_s, note_problem = [], paused.links._note_problem

    def after_a_pause(*problem) -> None:
        pauses_s.append(1300 if pauses_s else 0)
        note_problem(*problem)

    monkeypatch.setattr(links, "boottime", lambda: max(pauses_s, default=0))
    monkeypatch.setattr(paused.links, "_note_problem", after_a_pause)
    async with running(original, b), running(paused):
        await until(lambda: original.links.counters.connects == len(Lane))
        paused.knows(b)
        await until(lambda: len(pauses_s) == len(Lane))
    assert paused.links._second_since
    assert not paused.failures


async def test_a_restarted_node_is_taken_at_once() -> None:
    b = Node(N2, settings=PATIENT)
    await b.listen()
    for epoch in (7, 8):
        a = Node(N1, epoch=epoch)
        async with running(a):
            a.knows(b)
            await until(lambda a=a: a.links.is_connected(N2))
    await b.links.close()


UPGRADE = (
    b"GET /peer HTTP/1.1\r\nHost: n\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)


async def test_a_peer_that_hangs_up_during_the_handshake_leaves_no_traceback(caplog, monkeypatch) -> None:
    prepare = aiohttp.web.WebSocketResponse.prepare

    async def too_late(ws, request):
        if request.transport is not None:
            request.transport.abort()
        return await prepare(ws, request)

    monkeypatch.setattr(aiohttp.web.WebSocketResponse, "prepare", too_late)
    await say_to_a_node(UPGRADE)
    assert "no Hello" in caplog.text
    assert "Traceback" not in caplog.text


async def test_what_is_not_http_leaves_no_traceback(caplog) -> None:
    assert b" 400 " in await say_to_a_node(b"GET /peer HTTP/9\x00\r\n\r\n")
    assert "Traceback" not in caplog.text


async def say_to_a_node(request: bytes) -> bytes:
    b = Node(N2)
    await b.listen()
    reader, writer = await asyncio.open_connection("127.0.0.1", b.port)
    writer.write(request)
    answer = await reader.read()
    writer.close()
    await b.links.close()
    return answer


async def test_a_refusal_names_its_reason_to_the_dialler() -> None:
    b = Node(N2)
    await b.listen()
    url = f"http://127.0.0.1:{b.port}{PATH}"
    async with aiohttp.ClientSession() as session, session.ws_connect(url) as ws:
        await ws.send_bytes(encode([Node(N1, "other").handshake.hello(Lane.CONTROL)]))
        (refusal,) = decode(await ws.receive_bytes())
        assert isinstance(refusal, Refusal)
        assert "cluster 'other'" in refusal.reason
    await b.links.close()


async def test_an_address_in_use_is_an_error_at_listening() -> None:
    a, b = Node(N1), Node(N2)
    await a.listen()
    with pytest.raises(OSError, match="in use"):
        await b.listen(a.port)
    await a.links.close()
    await b.links.close()


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="not a socket option here")
async def test_a_sending_socket_gives_up_on_a_peer_that_acknowledges_nothing() -> None:
    a, b = Node(N1), Node(N2)
    async with running(a, b):
        await until(lambda: a.links.is_connected(N2))
        ws = a.links._out[N2][Lane.CONTROL].socket
        assert ws is not None
        option = ws.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        assert option == QUICK.silence_s * 1000


async def test_strangers_at_the_peer_port_are_bounded_and_keep_no_peer_out() -> None:
    one, two = Node(N1), Node(N2)
    await one.listen()
    silent = [await asyncio.open_connection("127.0.0.1", one.port) for _ in range(100)]
    runner = one.links._runner
    assert runner is not None
    assert runner.server is not None
    await until(lambda: silent[80][0].at_eof())
    assert len(runner.server.connections) <= STRANGERS_MAX + 1
    async with running(one, two):
        await until(lambda: two.links.is_connected(N1) and one.links.is_connected(N2))
    for _, writer in silent:
        writer.close()


def test_strangers_that_arrive_together_are_bounded_too() -> None:
    async def scenario() -> None:
        one = Node(N1)
        await one.listen()
        crowd = [socket.create_connection(("127.0.0.1", one.port)) for _ in range(80)]
        silent = [await asyncio.open_connection(sock=each) for each in crowd]
        await until(lambda: sum(not reader.at_eof() for reader, _ in silent) <= STRANGERS_MAX + 1)
        for _, writer in silent:
            writer.close()
        await one.links.close()

    uvloop.run(scenario())


async def test_a_lane_is_dialled_again_alone() -> None:
    a, b = Node(N1), Node(N2)
    async with running(a, b):
        await until(lambda: a.links.counters.connects == len(Lane))
        a.links.redial(N2, Lane.APPEND)
        await until(lambda: a.links.counters.connects == len(Lane) + 1)
        a.links.send(N2, Lane.APPEND, b"frame")
        await until(lambda: b.frames == [(N1, Lane.APPEND, b"frame")])
        assert a.changes == [(N2, True)]
        assert a.links.sent_bytes(N2, Lane.APPEND) == len(b"frame")


async def test_bytes_count_before_their_frame_is_complete() -> None:
    a, b = Node(N1), Node(N2)
    async with running(a, b):
        await until(lambda: a.links.is_connected(N2))
        beginning = b"\x82\xfe\x10\x00" + bytes(100)
        os.write(a.links._out[N2][Lane.APPEND].socket.get_extra_info("socket").fileno(), beginning)
        await until(lambda: b.links.received_bytes(N1, Lane.APPEND) == len(beginning))
        assert (b.frames, b.links.received_bytes(N1, Lane.CONTROL)) == ([], 0)
