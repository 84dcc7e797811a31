"""On a disk whose reads are slow, the event loop waits for only a few at a time, and threads do the rest."""

import msgspec
import pytest

from kvstore.reserved import ETCD_KEYS
from kvstore.store.etcd import tree
from kvstore.store.etcd.queries import EtcdRead
from kvstore.store.kv.queries import Changes
from tests.sim.stages.bank import JSON
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.world.cold_disk import ColdDisk

KEYS = [f"k{number:04}" for number in range(600)]
AT_ONCE_MAX = 40
"""One bulk read shows that the disk is slow. The leader also samples the keys of a large write."""


def post(script, path, body, at=N1):
    response = script.ask(at, "POST", path, msgspec.json.encode(body), JSON)
    assert response.status == 200, response
    return msgspec.json.decode(response.body)


def puts(value, keys=KEYS, **options):
    return [{"op": "put", "key": key, "value": value, **options} for key in keys]


def chilled(value="old", keys=KEYS, **options):
    script = Script(shards=1)
    script.start()
    script.lead(N1)
    if "lease" in options:
        script.ask(N1, "POST", "/v1/leases", msgspec.json.encode({"id": "l", "ttl": "3s"}), JSON)
    post(script, "/v1/batch", {"ops": puts(value, keys, **options)})
    script.run(1.0)
    return script, [ColdDisk(script.process(name)) for name in (N1, N2, N3)]


def assert_left_to_threads(disks, key_count):
    for disk in disks:
        assert max(disk.on_loop.values(), default=0) <= AT_ONCE_MAX
        assert disk.in_threads >= key_count - 2 * AT_ONCE_MAX


@pytest.mark.parametrize("at", [N1, N2])
@pytest.mark.parametrize("consistency", ["linearizable", "lease", "stale"])
def test_gets_overlap(at, consistency):
    script, disks = chilled()
    gets = [script.send(at, "GET", f"/v1/kv/{key}?consistency={consistency}") for key in KEYS[:200]]
    script.run_until(lambda: all(each.is_done for each in gets), 1.0, "the gets are answered")
    assert {each.response.body for each in gets} == {b"old"}
    assert_left_to_threads([disks[at == N2]], 200)


@pytest.mark.parametrize(("path", "field"), [("/v1/batch", "ops"), ("/v1/txn", "then")])
def test_one_request_for_many_keys_is_interrupted(path, field):
    script, disks = chilled()
    results = post(script, path, {field: [{"op": "get", "key": key} for key in KEYS]})["results"]
    assert [each["value"] for each in results] == ["old"] * len(KEYS)
    assert_left_to_threads(disks[:1], len(KEYS))


def test_a_value_that_is_stored_apart_is_read_ahead_too():
    script, disks = chilled(value := "v" * 20_000, keys := KEYS[:40])
    assert [script.value(N1, key) for key in keys] == [value] * len(keys)
    assert disks[0].on_loop.total() <= 4


@pytest.mark.parametrize(("path", "field"), [("/v1/batch", "ops"), ("/v1/txn", "then")])
def test_overwrites_are_read_ahead_on_every_replica(path, field):
    script, disks = chilled()
    post(script, path, {field: puts("new")})
    script.run(1.0)
    assert_left_to_threads(disks, len(KEYS))
    assert {*script.values(N2, KEYS[::50]).values()} == {"new"}
    script.check()


@pytest.mark.parametrize("options", [{"ttl": "3s"}, {"lease": "l"}])
def test_expiry_reads_ahead(options):
    script, disks = chilled(**options)
    script.run(5.0)
    assert {script.replica(name).machine.key_count for name in (N1, N2, N3)} == {0}
    assert_left_to_threads(disks, len(KEYS))
    script.check()


def test_a_crowd_of_cold_gets_does_not_hold_up_an_apply():
    script, _ = chilled()
    script.values(N1, KEYS[:4])
    gets = [script.send(N1, "GET", f"/v1/kv/{key}?consistency=stale") for key in KEYS[200:]]
    script.run_until(lambda: len(script.replica(N1).cold_reads) > 300, 1.0, "the gets wait")
    script.cluster.machines[N1].disk.slow_down(0.002)
    post(script, "/v1/batch", {"ops": puts("new", KEYS[:200])})
    assert sum(not each.is_done for each in gets) > 100


def test_a_page_of_changes_ends_when_its_reads_have_been_slow():
    script, disks = chilled()
    page = script.replica(N1).machine.query(Changes(1, {}))
    assert 0 < len(page.rows) == page.next_revision - 1 <= AT_ONCE_MAX
    assert disks[0].on_loop.total() <= AT_ONCE_MAX


def test_every_single_key_of_an_etcd_read_is_read_ahead():
    gets = [tree.packed(tree.Range(b"a", keys_only=True)), tree.packed(tree.Range(b"b", b"z"))]
    assert EtcdRead([tree.TXN, [], gets, []]).single_keys() == [ETCD_KEYS + b"a"]


def test_a_read_whose_thread_hangs_ends_at_its_deadline():
    script, _ = chilled()
    script.values(N1, KEYS[:4])
    script.cluster.machines[N1].disk.hung_thread = "read-0"
    script.cluster.machines[N1].disk.hung_until = script.world.now + 60
    assert script.get(N1, KEYS[-1], KV_Timeout="0.3s").status == 504
    assert not script.replica(N1).cold_reads
    assert script.value(N1, KEYS[-2]) == "old"


def test_the_loop_reads_by_itself_again_once_the_disk_is_fast():
    script, disks = chilled()
    script.values(N1, KEYS[:4])
    assert script.replica(N1).machine.pace.is_slow
    disks[0].end()
    script.run(1.2)
    assert not script.replica(N1).machine.pace.is_slow
