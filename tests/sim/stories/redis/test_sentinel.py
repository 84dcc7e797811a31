"""Every node answers as a Sentinel, and WAIT counts replicas."""

from random import Random

import pytest

from tests.sim.stages.redis_channels import Client, subscriber
from tests.sim.stages.redis_stages import RedisScript
from tests.sim.stages.script import N1, N2, N3

ALL = (N1, N2, N3)


def named_by(script, *names):
    return {Client(script, name)("SENTINEL get-master-addr-by-name sim")[0] for name in names}


def fields(reply):
    return dict(zip(reply[::2], reply[1::2], strict=True))


def stop(script, name):
    script.process(name).node.health.is_leaving = True


def with_master_n1():
    script = RedisScript(has_ports=True)
    assert named_by(script, N3, N2, N1) == {N1}
    script.run(0.3)
    return script


@pytest.mark.parametrize(
    ("fail", "mark_s"),
    [
        (RedisScript.kill, 0.5),
        (lambda script, name: script.freeze(name, 3.0), 2.5),
        pytest.param(RedisScript.part, 2.5, marks=pytest.mark.slow),
        pytest.param(stop, 0.3, marks=pytest.mark.slow),
    ],
    ids=["dies", "hangs", "is cut off", "stops"],
)
def test_the_others_announce_one_successor_and_nothing_switches_back(fail, mark_s):
    script = with_master_n1()
    plain, lettuce = subscriber(script, N3, "PSUBSCRIBE *"), Client(script, N3)
    lettuce("CLIENT SETINFO lib-name Lettuce")
    lettuce("PSUBSCRIBE *")
    listeners = [subscriber(script, N2, "SUBSCRIBE +switch-master"), lettuce]
    of_down = [subscriber(script, N2, each) for each in ("SUBSCRIBE +sdown", "PSUBSCRIBE [-+]sdown")]
    others = [plain, subscriber(script, N2, "PSUBSCRIBE -sdown")]
    fail(script, N1)
    script.run(mark_s)
    assert [each.messages(0) for each in of_down] == [["+sdown master sim n1 6379"]] * 2
    assert [each.messages(0) for each in listeners] == [["+switch-master sim n1 6379 n2 6379"]] * 2
    assert [each.messages(0) for each in others] == [[], []]
    script.mend()
    if fail is stop:
        script.kill(N1)
    if N1 not in script.cluster.processes:
        script.restart(N1)
    assert [each.messages(2.0) for each in listeners] == [[], []]
    assert named_by(script, *ALL) == {N2}


@pytest.mark.slow
def test_a_node_that_is_cut_off_names_another_and_sends_its_clients_away(caplog):
    script = with_master_n1()
    reader, worker = subscriber(script, N1, "SUBSCRIBE news"), Client(script, N1)
    worker.link.send(("BLPOP", "jobs", 0))
    script.part(N1)
    listener = subscriber(script, N1, "SUBSCRIBE +switch-master")
    by_pattern = subscriber(script, N1, "PSUBSCRIBE *sdown")
    assert listener.messages(2.5) == ["+switch-master sim n1 6379 n2 6379"], "wrong: it names itself"
    assert fields(Client(script, N1)("SENTINEL master sim"))["flags"] == "s_down,master"
    script.run_until(lambda: not (reader.link.is_open or worker.link.is_open), 10.0, "its clients leave")
    assert (by_pattern.messages(0), by_pattern.link.is_open) == (["+sdown master sim n1 6379"], True)
    assert "`redis.sentinel: false` keeps them open" in caplog.text
    script.mend()
    listener.messages(4.0)
    assert (Client(script, N2)("PUBLISH +switch-master x"), listener.messages()) == (1, ["+switch-master x"])
    assert listener("UNSUBSCRIBE") == ["unsubscribe", "+switch-master", 0]


@pytest.mark.parametrize(
    "fail",
    [lambda script, name: script.freeze(name, 3.0), pytest.param(RedisScript.part, marks=pytest.mark.slow)],
    ids=["hangs", "is cut off"],
)
def test_a_node_keeps_the_clients_that_sentinel_cannot_have_sent(fail):
    script = with_master_n1()
    plain = Client(script, N3)
    assert plain("SET k 1") == "OK"
    script.run(4.0)
    recent = Client(script, N3)
    assert recent("SET k 2") == "OK"
    fail(script, N3)
    script.run_until(lambda: not recent.link.is_open, 10.0, "the recent client leaves")
    script.mend()
    assert plain("GET k") == "2"


@pytest.mark.slow
def test_a_subscriber_outlasts_a_freeze_and_misses_nothing():
    script = with_master_n1()
    reader = subscriber(script, N1, "SUBSCRIBE news")
    script.freeze(N1, 5.0)
    Client(script, N2)("PUBLISH news x")
    assert (reader.messages(6.0), reader.link.is_open) == (["news x"], True)


@pytest.mark.slow
def test_with_sentinel_off_no_connection_is_closed():
    script = RedisScript(has_ports=True, redis={"sentinel": False})
    worker, listener = Client(script, N1), subscriber(script, N1, "SUBSCRIBE +switch-master")
    for command in ("SENTINEL", "sentinel masters", "SENTINEL help"):
        assert worker(command).startswith("ERR unknown command")
    assert worker("COMMAND INFO sentinel") == [None]
    worker.link.send(("BLPOP", "jobs", 0))
    script.freeze(N1, 3.0)
    script.part(N1)
    script.run(10.0)
    script.mend()
    assert (listener.messages(3.0), worker.link.is_open, listener.link.is_open) == ([], True, True)


@pytest.mark.slow
def test_what_a_client_sent_to_a_frozen_node_does_not_overwrite_its_later_writes():
    script = with_master_n1()
    left = Client(script, N1)
    assert left("SET k 0") == "OK"
    script.run(4.0)
    script.freeze(N1, 5.0)
    left.link.send(("SET", "k", 1))
    moved = Client(script, N2)
    assert (moved("SET k 1"), moved("SET k 2")) == ("OK", "OK")
    script.run(6.0)
    assert (moved("GET k"), left.link.is_open) == ("2", False), "wrong: an abandoned command ran"


@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["one link breaks", "the leader hangs", "another node is cut off"])
def test_a_healthy_master_stays(trouble):
    script = with_master_n1()
    script.lead(N3)
    listeners = [subscriber(script, name, "SUBSCRIBE +switch-master") for name in ALL]
    if trouble == "the leader hangs":
        script.freeze(N3, 6.0)
    else:
        script.part(N3, *[N1] * (trouble == "one link breaks"))
    script.run(8.0)
    script.mend()
    assert [each.messages(1.0) for each in listeners] == [[], [], []]


@pytest.mark.slow
def test_without_sentinel_subscribers_outwait_an_outage_but_leave_a_node_whose_links_lose_data():
    script = RedisScript(has_ports=True)
    readers = [subscriber(script, name, "SUBSCRIBE news") for name in ALL]
    script.part(N1)
    script.run(8.0)
    script.mend()
    script.run(3.0)
    assert readers[0].link.is_open
    script.network.frame_bytes_max |= dict.fromkeys(script.cluster.links_from(N1), 1400)
    for _ in range(20):
        script.send(N1, "PUT", "/v1/kv/large", bytes(3000))
        script.run(1.0)
    assert [each.link.is_open for each in readers] == [False, True, True]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_after_any_faults_the_living_nodes_agree_on_one_of_them(seed):
    script, rng = RedisScript(nodes=5, has_ports=True, seed=seed), Random(seed)
    names = list(script.cluster.node_ids())
    named_by(script, *names)
    for _ in range(10):
        one, other = rng.sample(names, 2)
        match rng.randrange(5):
            case 0:
                script.kill(one)
                script.restart(one)
            case 1:
                script.freeze(one, rng.uniform(0, 4))
            case 2:
                script.part(one)
            case 3:
                script.cut(one, other)
            case 4:
                script.mend()
        script.run(rng.uniform(0, 3))
    script.mend()
    script.run(6.0)
    [old] = named_by(script, *names)
    script.kill(old)
    script.run(0.5)
    [new] = named_by(script, *(name for name in names if name != old))
    assert new != old


def test_the_master_has_further_names_and_addresses_for_clients_outside():
    outside = ("n1=[::1]:7001", "n3=localhost:7003")
    script = RedisScript(has_ports=True, redis={"master_names": ("old",), "outside_addresses": outside})
    client = Client(script, N2)

    def addresses(command):
        return [(each["ip"], each["port"]) for each in map(fields, client(command))]

    assert addresses("SENTINEL masters") == [("n1", "6379"), ("n1", "6379"), ("::1", "7001")]
    assert addresses("SENTINEL sentinels sim-outside") == [("::1", "7001"), ("localhost", "7003")]
    assert (client("SENTINEL replicas old"), client("SENTINEL get-master-addr-by-name x")) == ([], None)
    assert client("SENTINEL master x").endswith("with that name: expected sim or old or sim-outside")


def test_sentinels_channels_carry_published_messages_but_no_forged_switch():
    script = RedisScript(has_ports=True)
    client, listener = Client(script, N2), subscriber(script, N3, "SUBSCRIBE +sdown")
    assert (client("PUBLISH +sdown x"), listener.messages()) == (1, ["+sdown x"])
    assert script.process(N3).redis.master.epoch == 0
    listener("SUBSCRIBE +switch-master")
    for name in ("sim", "other"):
        client("PUBLISH", "+switch-master", f"{name} a 1 b 2")
    assert listener.messages() == ["+switch-master other a 1 b 2"]
    listener("UNSUBSCRIBE +sdown")
    assert client("PUBLISH +sdown x") == 0


def test_wait_counts_only_the_replicas_that_have_the_write():
    script = RedisScript()
    client = Client(script, N2)
    assert (client("SET k 1"), client("WAIT 2 0"), client("WAITAOF 1 5 100")) == ("OK", 2, [1, 2])
    script.freeze(N3, 3.0)
    assert (client("SET k 2"), client("WAIT 1 0"), client("WAIT 2 900")) == ("OK", 1, 1)
    assert (client("MULTI"), client("WAIT 2 0"), client("EXEC")) == ("OK", "QUEUED", [1])
    assert (client("WAIT 2 0"), client("WAIT 1 -1")) == (2, "ERR timeout is negative")


@pytest.mark.slow
def test_wait_counts_at_nodes_without_a_replica_too():
    script = RedisScript(nodes=5)
    for name in script.cluster.node_ids():
        client = Client(script, name)
        assert (client("SET k 1"), client("WAIT 3 200")) == ("OK", 2)
