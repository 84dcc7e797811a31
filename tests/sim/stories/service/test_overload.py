"""Large writes at a cluster whose links carry only 40 of them a second."""

import json
from functools import partial
from random import Random
from unittest.mock import Mock, patch

from kvstore.errors import OutcomeUnknown, Overloaded
from kvstore.node.replication import admission
from kvstore.store import commands
from tests.sim.stages.script import N1, N2, N3, SHARD, Script
from tests.sim.world.redis_link import Link

VALUE = b"x" * 20_000
CAPACITY = 40
small_window = patch.object(admission, "RUNNING_BYTES_MAX", 5 * len(VALUE))


def started():
    script = Script()
    script.start()
    script.run(2.0)
    script.lead(N1)
    for follower in (N2, N3):
        script.network.throttle([(N1, follower)], CAPACITY * len(VALUE) * 8 / 1e6)
    return script


def put(script, number, timeout="1s"):
    return script.send(N1, "PUT", f"/v1/kv/{number}", VALUE, {"KV-Timeout": timeout})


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


@small_window
def test_a_burst_that_fits_into_its_deadline_is_served_whole_and_in_order():
    script = started()
    puts = [put(script, number, "5s") for number in range(3 * CAPACITY)]
    script.run(5.0)
    assert [json.loads(each.response.body).get("revision") for each in puts] == [*range(1, len(puts) + 1)]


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


def test_a_shard_that_hangs_does_not_hold_up_another_or_take_its_room():
    control, running, refused = admission.Admission(Mock(now=lambda: 0.0)), [], []
    for shard in ["hangs"] * 100 + ["works"] * 10:
        control.admit(
            admission.Ticket(shard, 1 << 20, 5.0, running.append, lambda _, own=shard: refused.append(own))
        )
    assert (control.waiting_bytes, set(refused)) == (admission.WAITING_BYTES_MAX, {"hangs"})
    for ticket in running:
        if ticket.shard == "works":
            control.release(ticket)
    assert [ticket.shard for ticket in running].count("works") == 10
