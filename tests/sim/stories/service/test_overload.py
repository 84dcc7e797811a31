"""Large writes at a cluster whose links carry only 40 of them a second."""

import json
from functools import partial
from random import Random
from unittest.mock import Mock, call, patch

import pytest

from kvstore.base.budget import ARRIVAL_S, SILENCE_S, SWEEP_S
from kvstore.errors import OutcomeUnknown, Overloaded
from kvstore.node.flow import blocking_queue, write_queue
from kvstore.ports.redis.resp.port import RedisPort
from kvstore.store import commands
from kvstore.wire import peer
from tests.sim.stages.bank import Bank
from tests.sim.stages.script import N1, N2, N3, SHARD, Script, with_timeouts
from tests.sim.world.redis_link import Link

VALUE = b"x" * 20_000
CAPACITY = 40
small_bound = patch("kvstore.node.parts.replication.waiting_bytes_max", lambda _: 10 * len(VALUE))


def small_window(test):
    for module in (blocking_queue, write_queue):
        test = patch.object(module, "LOG_BYTES_MAX", 5 * len(VALUE))(test)
    return test


def started(**timeouts):
    script = Script(edit=with_timeouts(**timeouts))
    script.start()
    script.run(2.0)
    script.lead(N1)
    for follower in (N2, N3):
        script.network.throttle([(N1, follower)], CAPACITY * len(VALUE) * 8 / 1e6)
    return script


def put(script, number, timeout="1s"):
    return script.send(N1, "PUT", f"/v1/kv/{number}", VALUE, {"KV-Timeout": timeout})


@pytest.mark.slow
@small_window
def test_at_five_times_the_capacity_most_of_it_is_used_and_refused_writes_are_absent():
    script, puts = started(), []
    for number in range(3 * 5 * CAPACITY):
        puts.append(put(script, number))
        script.run(1 / (5 * CAPACITY))
    assert script.put(N1, "small", "v").status == 201
    script.run(2.0)
    statuses = [each.status for each in puts]
    assert set(statuses) == {201, 429}
    assert statuses.count(201) >= 0.7 * 3 * CAPACITY
    assert script.replica(N1).machine.revision == statuses.count(201) + 1
    assert script.ask(N1, "PUT", "/v1/kv/later", VALUE, {"KV-Timeout": "100ms"}).status == 201
    script.check()


@pytest.mark.slow
@small_window
def test_a_burst_that_fits_into_its_deadline_is_served_whole_and_in_order():
    script = started()
    puts = [put(script, number, "5s") for number in range(3 * CAPACITY)]
    script.run(5.0)
    assert [json.loads(each.response.body).get("revision") for each in puts] == [*range(1, len(puts) + 1)]


@pytest.mark.slow
@small_window
def test_redis_connections_wait_without_an_error_and_keep_their_order():
    script, replies = started(), [[] for _ in range(CAPACITY)]
    for number, own in enumerate(replies):
        link = Link(script.process(N1), Random(number), own.append)
        link.send(["SET", number, VALUE.decode()])
        script.run(0.005)
        link.send(["STRLEN", number])
    assert script.process(N1).node.router.waiting_write_bytes
    script.run(5.0)
    assert replies == [["OK", len(VALUE)]] * CAPACITY


@pytest.mark.slow
def test_a_small_redis_write_runs_before_the_large_ones_that_share_its_request():
    script, large, small = started(), [], []
    links = [Link(script.process(N1), Random(0), replies.append) for replies in (large, large, small)]
    script.run(0.1)
    for link, value in zip(links, (VALUE.decode(), VALUE.decode(), "small"), strict=True):
        link.send(["RPUSH", "list", value])
    script.run(1.0)
    assert (small, large) == ([1], [2, 3])


def set_at_once(script, count):
    replies = []
    links = [Link(script.process(N1), Random(number), replies.append) for number in range(count)]
    script.run(0.005)
    for number, link in enumerate(links):
        link.send(["SET", number, VALUE.decode()])
    return links, replies


@pytest.mark.slow
@small_window
@small_bound
def test_redis_clients_wait_beyond_the_bound_and_the_timeout_while_the_shard_works():
    script = started(request_s=0.5)
    _, replies = set_at_once(script, CAPACITY)
    script.run(3.0)
    assert replies == ["OK"] * CAPACITY


@pytest.mark.slow
@small_window
def test_redis_clients_do_not_wait_beyond_the_timeout_for_a_shard_that_hangs():
    script = started(request_s=0.5)
    script.part(N1, N2, N3)
    _, replies = set_at_once(script, CAPACITY)
    script.run(0.7)
    assert len(replies) == CAPACITY
    assert {reply.split()[0] for reply in replies} == {"ERR", "TRYAGAIN"}


@pytest.mark.slow
@small_window
@small_bound
def test_writes_of_redis_clients_that_have_left_are_dropped_only_beyond_the_bound():
    script, counts = started(), []
    for link in set_at_once(script, CAPACITY)[0]:
        link.close()
    script.run(3.0)
    Link(script.process(N1), Random(0), counts.append).send(["EXISTS", *range(CAPACITY)])
    script.run(0.5)
    assert counts == [5 + 9]


@pytest.mark.slow
@small_window
@small_bound
def test_beyond_the_bound_a_long_redis_command_stays_in_its_socket():
    script, socket = started(), Mock(is_paused=False)
    _, replies = set_at_once(script, CAPACITY)
    script.run(0.05)
    connection = script.process(N1).redis_port.connect(socket, ("10.0.0.9", 1))
    connection.receive(b"EXISTS k\r\n*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$300000\r\n")
    script.run_until(lambda: len(replies) >= 20, 2.0, "half of the writes are done")
    socket.write.assert_called_once_with(b":0\r\n")
    socket.hold_input.assert_called_once_with(True)
    socket.await_input.assert_called_with(False)
    script.run(2.0)
    socket.hold_input.assert_called_with(False)
    socket.await_input.assert_called_with(True)
    connection.receive(bytes(300_000) + b"\r\n")
    script.run(2.0)
    socket.write.assert_called_with(b"+OK\r\n")


def begin_long_sets(script, count):
    port = RedisPort(script.process(N1).api.service.backend, script.process(N1).redis.service)
    connections = [port.connect(Mock(is_paused=False), ("10.0.0.9", 1)) for _ in range(count)]
    for connection in connections:
        connection.receive(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$300000\r\n")
    return connections


def held(connections):
    return [each.socket.hold_input.call_args == call(True) for each in connections]


@pytest.mark.slow
@small_bound
@pytest.mark.parametrize("ending", ["arrives", "disconnects", "stalls"])
def test_a_long_redis_command_passes_its_room_on(ending):
    script = started()
    first, *others = begin_long_sets(script, 3)
    script.run(0.01)
    assert held(others) == [True, True]
    if ending == "arrives":
        first.receive(bytes(300_000) + b"\r\n")
        script.run_until(lambda: first.socket.write.called, 1.0, "the command is answered")
    elif ending == "disconnects":
        first.on_lost()
    else:
        script.run(SILENCE_S + SWEEP_S)
    script.run(SWEEP_S)
    assert held(others) == [False, True]


@small_bound
def test_a_long_redis_command_that_trickles_in_holds_its_room_for_a_limited_time():
    script = started()
    slow, *others = begin_long_sets(script, 2)
    for is_held in (True, False):
        for _ in range(30):
            slow.receive(b"x")
            script.run(ARRIVAL_S / 40)
        assert held(others) == [is_held]


@small_window
@small_bound
def test_writes_of_redis_clients_that_have_left_give_way_to_unread_commands():
    script = started()
    script.part(N1, N2, N3)
    control, (links, _) = script.process(N1).node.router.blocking_queues, set_at_once(script, 12)
    script.run(0.05)
    connections = begin_long_sets(script, 2)
    script.run(2 * SILENCE_S)
    assert held(connections) == [True, True]
    assert 0 < control.byte_count < 10 * len(VALUE)
    for link in links:
        link.close()
    script.run(0.02)
    assert not control.byte_count


@pytest.mark.slow
@small_window
@pytest.mark.parametrize("via", [N1, N3], ids=["at the leader", "forwarded"])
def test_writes_that_wait_for_a_lock_do_not_hold_up_others(via):
    bank = Bank()
    script = bank.script
    script.network.sift = lambda source, target, message: (
        None if isinstance(message, peer.ForwardWrite) and message.shard == 1 else message
    )
    bank.transfer(N3)
    bank.wait_until_held(0)
    locked = [script.send(via, "PUT", f"/v1/kv/{bank.accounts[0]}", VALUE) for _ in range(12)]
    script.run(0.05)
    assert script.put(via, bank.key_in(0, "free"), VALUE.decode(), KV_Timeout="1s").status == 201
    assert not any(each.is_done for each in locked)
    script.mend()
    bank.settle()
    assert {each.status for each in locked} == {200}


@pytest.mark.slow
@small_window
def test_a_resent_write_that_is_refused_may_have_been_applied():
    script = started()
    script.part(N1, N2, N3)
    for number in range(6):
        put(script, number, "5s")
    script.run(0.1)
    node, command = script.process(N1).node, commands.encode(None, [commands.put(b"k", VALUE)])
    write = partial(node.router.write, SHARD, command, True, node.runtime.now() + 1)
    first, resent = write(), write(is_doubtful=True)
    script.run(2.0)
    assert (type(first.error), type(resent.error)) == (Overloaded, OutcomeUnknown)


@pytest.mark.slow
@small_window
def test_under_overload_a_put_is_refused_unread_unless_it_has_much_more_time():
    script, verdicts = started(), []
    refuse_unread = partial(script.process(N1).api.refuse_unread, "PUT", "/v1/kv/k?ttl=5", len(VALUE), 0.0)
    for number in range(5 * CAPACITY):
        put(script, number)
        script.run(1 / (5 * CAPACITY))
        verdicts.append(refuse_unread(1.0))
    assert not any(verdicts[: CAPACITY // 2])
    assert (type(verdicts[-1]), refuse_unread(60.0)) == (Overloaded, None)
    script.run(2.0)
    assert refuse_unread(1.0) is None


@pytest.mark.slow
def test_large_writes_wait_for_room_on_the_link_to_their_leader():
    script = started()
    script.network.outbox_bytes_max = 20 * len(VALUE)
    script.network.throttle([(N2, N1)], CAPACITY / 2 * len(VALUE) * 8 / 1e6)
    puts = [script.send(N2, "PUT", f"/v1/kv/{number}", VALUE, {"KV-Timeout": "10s"}) for number in range(60)]
    script.run(0.2)
    assert script.process(N2).node.router.waiting_write_bytes
    assert script.put(N2, "small", "v", KV_Timeout="1s").status == 201
    script.run(5.0)
    assert [json.loads(each.response.body).get("created") for each in puts] == [True] * 60


@pytest.mark.slow
def test_writes_without_a_leader_give_up_their_room_only_when_others_wait_for_it():
    script = started()
    script.part(N1, N2, N3)
    script.part(N2, N3)
    script.run(3.0)
    router = script.process(N2).node.router
    router.budget.bytes_max = 8 * 5 * len(VALUE)
    puts = [script.send(N2, "PUT", f"/v1/kv/{number}", VALUE) for number in range(20)]
    script.run(0.5)
    assert not any(each.is_done for each in puts)
    router.budget.waiting_count += 1
    script.run(0.1)
    assert [each.status for each in puts if each.is_done] == [429] * 16


def fill_budget(script, name):
    budget = script.process(name).node.router.budget
    return budget.charge("others", budget.bytes_max)


@pytest.mark.slow
def test_a_leader_without_room_refuses_only_large_forwarded_writes_and_a_follower_still_replicates():
    script, replies = started(), []
    script.part(N3, N1, N2)
    link, full = Link(script.process(N2), Random(0), replies.append), fill_budget(script, N1)
    for value, status in ((VALUE.decode(), 429), ("small", 201)):
        assert script.put(N2, "k", value).status == status
        link.send(["SET", "k", value, "NX"])
        script.run(0.5)
    assert [reply.split()[0] for reply in replies] == ["TRYAGAIN", "OK"]
    full.release()
    assert script.put(N2, "k", VALUE.decode()).status == 200
    assert [script.process(name).node.router.budget.used_bytes for name in (N1, N2)] == [0, 0]
    fill_budget(script, N2)
    assert script.put(N1, "k", VALUE.decode()).status == 200


@pytest.mark.slow
@pytest.mark.parametrize("size", [20_000, 300_000])
def test_a_redis_command_without_room_is_refused_and_its_connection_goes_on(size):
    script, socket = started(), Mock(is_paused=False)
    port = RedisPort(script.process(N1).api.service.backend, script.process(N1).redis.service)
    connection, full = port.connect(socket, ("10.0.0.9", 1)), fill_budget(script, N1)
    for _ in range(2):
        connection.receive(b"*4\r\n$3\r\nSET\r\n$1\r\nk\r\n$%d\r\nx" % size)
        script.run(0.1)
        connection.receive(bytes(size - 1) + b"\r\n$2\r\nNX\r\n")
        script.run(1.0)
        connection.receive(b"STRLEN k\r\n")
        script.run(0.1)
        full.release()
    refusal, *others = (each.args[0] for each in socket.write.call_args_list)
    assert refusal.startswith(b"-TRYAGAIN")
    assert b"requests_bytes_max" in refusal
    assert (others, full.budget.used_bytes) == ([b":0\r\n", b"+OK\r\n", b":%d\r\n" % size], 0)


@small_bound
def test_redis_clients_that_leave_inside_a_long_command_leave_nothing_behind():
    script = started()
    connections = begin_long_sets(script, 3)
    for connection in connections:
        connection.on_lost()
    script.run(0.1)
    assert not script.process(N1).node.router.budget._groups
    assert not any(each.is_serving for each in connections)
