"""Large writes at a cluster whose links carry only 40 of them a second."""

import json
import math
from functools import partial
from itertools import islice
from random import Random
from unittest.mock import Mock, call, patch

import pytest
from msgspec.structs import replace

from kvstore.base.budget import ARRIVAL_S, SILENCE_S, Budget
from kvstore.core.wire import peer
from kvstore.errors import OutcomeUnknown, Overloaded
from kvstore.node.replication import admission
from kvstore.node.txn.coordinator import RESEND_S
from kvstore.ports.redis.resp.port import RedisPort
from kvstore.store import commands
from tests.sim.stages.bank import OPENING, Bank
from tests.sim.stages.script import N1, N2, N3, SHARD, Script, with_timeouts
from tests.sim.world.redis_link import Link
from tests.support.api_node import StubRuntime

VALUE = b"x" * 20_000
CAPACITY = 40
small_window = patch.object(admission, "RUNNING_BYTES_MAX", 5 * len(VALUE))
small_bound = patch("kvstore.node.parts.replication.waiting_bytes_max", lambda _: 10 * len(VALUE))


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
    assert script.put(N1, "small", "v", KV_Timeout="400ms").status == 201
    script.run(2.0)
    statuses = [each.status for each in puts]
    assert set(statuses) == {201, 429}
    assert statuses.count(201) >= 0.7 * 3 * CAPACITY
    assert script.replica(N1).machine.revision == statuses.count(201) + 1
    assert script.ask(N1, "PUT", "/v1/kv/later", VALUE, {"KV-Timeout": "100ms"}).status == 201
    script.check()


@pytest.mark.slow
@small_window
def test_writes_that_cannot_finish_in_time_are_refused_long_before_their_deadline():
    script, puts = started(), []
    for number in range(2 * 5 * CAPACITY):
        puts.append(put(script, number))
        script.run(1 / (5 * CAPACITY))
    older_than_half_a_second = puts[: -5 * CAPACITY // 2]
    assert all(each.is_done for each in older_than_half_a_second)


@pytest.mark.slow
@small_window
def test_a_put_is_refused_unread_only_behind_more_of_its_like_than_can_finish():
    script, verdicts = started(), []
    refuse_unread = partial(script.process(N1).api.refuse_unread, "PUT", "/v1/kv/k?ttl=5")
    for number in range(5 * CAPACITY):
        put(script, number)
        script.run(1 / (5 * CAPACITY))
        verdicts.append(refuse_unread(1.0))
    assert not any(verdicts[:CAPACITY])
    assert (type(verdicts[-1]), refuse_unread(60.0), refuse_unread(0.2)) == (Overloaded, None, None)
    script.run(1.5)
    assert refuse_unread(1.0) is None


@pytest.mark.parametrize("errors", [[None], [OutcomeUnknown("no leader")] * 3], ids=["a stall", "timeouts"])
def test_an_election_causes_no_early_refusals(errors):
    clock, sent, refused = Mock(), [], []
    clock.now.return_value = 0.0
    control = admission.Admission(clock, math.inf, Mock())

    def offer():
        write = Mock(deadline=clock.now() + 10)
        control.admit_write(SHARD, admission.RUNNING_BYTES_MAX, write, sent.append, refused.append)

    for _ in range(50):
        offer()
    for error in errors:
        clock.now.return_value += 2
        sent.pop().done(None, error)
        offer()
    assert control.wait_s(SHARD, 0) == 0
    assert not refused


@pytest.mark.parametrize(
    ("run_times_s", "wait_s"),
    [([0.01, 0.7], 0.3), ([0.2, 0.2], 1.6), ([0.2] * 10, 6.0)],
    ids=["one stall", "the start of a burst", "a lasting overload"],
)
def test_a_long_wait_is_predicted_only_from_lasting_slowness(run_times_s, wait_s):
    clock, running = Mock(), []
    clock.now.return_value = 0.0
    control = admission.Admission(clock, math.inf, Mock())
    for _ in range(len(run_times_s) + 1 + 30):
        control.admit(admission.Ticket(SHARD, admission.RUNNING_BYTES_MAX, 60.0, running.append, Mock()))
    for run_s in run_times_s:
        clock.now.return_value += run_s
        control.release(running.pop())
    assert control.wait_s(SHARD, 0) == pytest.approx(wait_s)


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
    assert script.process(N1).node.router.admission.waiting_bytes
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
@pytest.mark.parametrize(("gone_count", "codes"), [(1, {"OK"}), (10, {"OK", "TRYAGAIN"})])
def test_only_new_redis_connections_are_refused_and_only_after_many_have_given_up(gone_count, codes):
    script = started()
    links, replies = set_at_once(script, CAPACITY)
    script.run(0.01)
    for link in links[:gone_count]:
        link.close()
    script.run(0.01)
    _, later = set_at_once(script, 3)
    script.run(3.0)
    assert replies == ["OK"] * (CAPACITY - gone_count)
    assert {reply.split()[0] for reply in later} == codes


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
        script.run(SILENCE_S + admission.SWEEP_S)
    script.run(admission.SWEEP_S)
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
    control, (links, _) = script.process(N1).node.router.admission, set_at_once(script, 12)
    script.run(0.05)
    connections = begin_long_sets(script, 2)
    script.run(2 * SILENCE_S)
    assert held(connections) == [True, True]
    assert 0 < control.waiting_bytes < 10 * len(VALUE)
    for link in links:
        link.close()
    script.run(0.02)
    assert not control.waiting_bytes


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
    assert not script.process(via).node.router.admission._queues


@pytest.mark.slow
@small_window
def test_a_transaction_that_waits_for_admission_soon_unlocks_its_other_shards():
    bank = Bank()
    script = bank.script
    script.network.sift = lambda source, target, message: (
        None if isinstance(message, peer.ForwardWrite) and message.shard == 1 else message
    )
    for _ in range(6):
        script.send(N3, "PUT", f"/v1/kv/{bank.key_in(1, 'large')}", VALUE)
    puts = [{"op": "put", "key": key, "value": VALUE.decode()} for key in bank.accounts[:2]]
    transaction = bank.send(N3, puts, KV_Timeout="30s")
    bank.wait_until_held(0)
    script.run(RESEND_S)
    assert (transaction.status, bank.is_held(0)) == (429, False)
    script.mend()
    bank.settle()
    assert bank.balances() == [OPENING] * 3


def test_each_shard_takes_as_large_a_burst_as_its_setting_allows():
    script = Script(
        nodes=1,
        edit=lambda config: replace(config, limits=replace(config.limits, shard_queue_bytes_max=100 << 20)),
    )
    script.start()
    control, refused = script.process(N1).node.router.admission, []
    for shard in [0, 1, 2] * 132:
        control.admit(admission.Ticket(shard, 1 << 20, math.inf, lambda _: None, refused.append))
    assert not refused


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


def test_redis_clients_that_give_up_on_long_writes_cause_no_refusals_for_others():
    control, refused = admission.Admission(Mock(now=lambda: 0.0), 8 << 20, Mock()), []
    ticket = partial(admission.Ticket, admission.Patient(SHARD), 1 << 20, 5.0, Mock())
    for _ in range(20):
        control.admit(ticket(refused.append))
        control.admit(abandoned := ticket(Mock()))
        control.on_client_gone(abandoned)
    abandoned.refuse.assert_called_once()
    assert not refused


def test_a_shard_that_hangs_does_not_hold_up_another_or_take_its_room():
    control, running, refused = admission.Admission(Mock(now=lambda: 0.0), 64 << 20, Mock()), [], []
    for shard in ["hangs"] * 100 + ["works"] * 10:
        control.admit(
            admission.Ticket(shard, 1 << 20, 5.0, running.append, lambda _, own=shard: refused.append(own))
        )
    assert (control._queues["hangs"].waiting_bytes, refused) == (64 << 20, ["hangs"] * 32)
    for ticket in running:
        if ticket.queue_name == "works":
            control.release(ticket)
    assert [ticket.queue_name for ticket in running].count("works") == 10


def test_many_shards_take_turns_and_those_that_hang_delay_the_others_only_briefly():
    runtime, running = StubRuntime(), []
    control = admission.Admission(runtime, math.inf, Mock())
    for shard in [*range(32)] * 2:
        control.admit(admission.Ticket(shard, 1 << 20, math.inf, running.append, Mock()))
    assert len(running) == 6
    for ticket in running[:6]:
        control.release(ticket)
    assert [ticket.queue_name for ticket in running] == [*range(12)]
    runtime.run(admission.HANGS_AFTER_S + 0.1)
    assert [ticket.queue_name for ticket in running] == [*range(18)]
    for ticket in islice(running, 6, None):
        control.release(ticket)
    assert (len(running), control._queues, control._recent_bytes) == (64, {}, 0)


def test_shards_that_hang_give_up_their_room_only_when_others_wait_for_it():
    runtime = StubRuntime()
    budget = Budget(runtime, 384 << 20)
    control = admission.Admission(runtime, 64 << 20, Mock(), budget)
    for shard in [0, 1] * 48:
        refuse = partial(budget.charge("puts", 1 << 20).release_before(Mock()), None)
        control.admit(admission.Ticket(shard, 1 << 20, math.inf, Mock(), refuse))
    runtime.run(admission.HANGS_AFTER_S)
    other = budget.reserve("puts", 1 << 20, 0, Mock())
    assert other.is_paused
    runtime.run(2 * admission.SWEEP_S)
    assert (other.is_paused, control.waiting_bytes) == (False, 48 << 20)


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
