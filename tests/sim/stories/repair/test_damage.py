"""A flipped bit in a tablet is found, is never copied, and is repaired without risking the majority."""

from pathlib import Path
from random import Random

import pytest

from chaos.faults.rot import flip
from kvstore.types import NodeId
from tests.sim.stages.rotting import COLD, Rotting, rotting
from tests.sim.stages.script import N1, N2, N3
from tests.support.shares import always

N4 = NodeId("n4")
INTACT = dict.fromkeys((N1, N2, N3), "intact")
slow = pytest.mark.slow


def move_to_a_new_node(script: Rotting, source: NodeId) -> None:
    assert script.join(N4) == 201
    script.run(2.0)
    assert (
        script.ask(N1, "POST", "/v1/shards/0/move", b'{"from":"%b","to":"n4"}' % source.encode()).status
        == 202
    )
    script.run(20.0)


@pytest.mark.slow
def test_a_damaged_snapshot_is_refused_and_its_sender_is_rebuilt() -> None:
    with rotting() as script:
        script.rot(N1)
        move_to_a_new_node(script, N3)
        assert N4 not in script.rotten(), "the damage was copied"
        assert script.rotten() == [], "the sender stays damaged"
        assert "n4/2" in script.voters(), "the damage was copied, and the new replica had to be rebuilt"
        assert script.verify() == dict.fromkeys((N1, N2, N4), "intact")
        assert script.values(N4, COLD) == COLD


@slow
def test_a_background_scrub_finds_damage_that_the_cache_hides() -> None:
    with rotting(scrub_s=5) as script:
        assert script.values(N2, COLD) == COLD
        script.rot(N2)
        script.run(15.0)
        assert script.voters() == ["n1/1", "n2/2", "n3/1"], "the damage is not found"
        assert (script.rotten(), script.damaged()) == ([], {})


@slow
@pytest.mark.parametrize("pattern", ["CURRENT", "MANIFEST-*", "*.sst"])
@pytest.mark.parametrize("harm", [Path.unlink, lambda path: flip(path, 10, 7)], ids=["gone", "flipped"])
def test_damage_to_any_file_that_a_start_needs_is_repaired_before_it(pattern: str, harm) -> None:
    with rotting() as script:
        harm(min(Path(script.replica(N1).machine.engine.directory).glob(pattern)))
        assert script.verify() == INTACT | {N1: "damaged"}
        script.run(10.0)
        assert script.verify() == INTACT


@slow
def test_a_damaged_replica_keeps_voting_while_another_node_is_down() -> None:
    with rotting() as script:
        script.rot(N1)
        script.kill(N3)
        assert script.get(N1, "cold060").status == 503
        script.run(8.0)
        assert script.put(N1, "zebra", "1").status == 201, "the repair has cost the majority"
        assert script.values(N1, COLD) == COLD
        assert script.value(N1, "cold060", "stale") == COLD["cold060"]
        assert script.verify() == {N1: "damaged", N2: "intact", N3: "unchecked"}
        script.kill(N1)
        script.start(N1)
        script.run(3.0)
        assert "it keeps voting, because 1 of the other voters" in script.trouble(N1)
        script.restart(N3)
        script.run(10.0)
        assert script.verify() == INTACT


@slow
def test_no_replica_is_given_up_for_one_whose_damage_is_not_known_yet() -> None:
    with rotting() as script:
        script.rot(N2)
        script.rot(N3, 30)
        assert script.get(N2, "cold060").status == 503
        script.run(10.0)
        assert script.voters() == ["n1/1", "n2/1", "n3/1"], "a replica was given up unverified"
        assert all("it keeps voting" in script.trouble(each) for each in (N2, N3))
        assert script.ask(N1, "POST", "/v1/shards/0/rebuild", b'{"node":"n3"}').status == 202
        script.run(15.0)
        assert script.verify() == INTACT


@slow
def test_a_late_order_to_rebuild_does_not_cost_the_majority() -> None:
    with rotting() as script:
        script.rot(N2)
        script.network.sift = lambda _, __, each: None if type(each).__name__ == "CreateReplica" else each
        script.verify()
        script.run_until(lambda: bool(script.replica(N1).core.configuration.learners), 10.0, "a successor")
        script.kill(N3)
        script.mend()
        script.run(3.0)
        assert script.put(N1, "zebra", "1").status == 201, "the repair has cost the majority"


@slow
def test_two_damaged_replicas_of_five_are_rebuilt_one_after_the_other() -> None:
    with rotting(nodes=5) as script:
        script.rot(N2)
        script.rot(N3)
        script.verify()
        for _ in range(300):
            script.run(0.05)
            assert sum(f"{each}/1" in script.voters() for each in script.damaged()) <= 1
        assert (script.rotten(), script.damaged()) == ([], {})


@slow
def test_a_replica_that_a_write_has_halted_is_rebuilt_at_once() -> None:
    with rotting() as script:
        script.rot(N2)
        assert script.put(N1, "cold060", "new").status == 200
        script.run(10.0)
        assert script.verify() == INTACT


def test_the_only_copy_serves_its_readable_keys() -> None:
    with rotting(nodes=1) as script:
        script.rot(N1)
        assert script.get(N1, "cold060").status == 503
        script.run(2.0)
        assert "it is the only copy" in script.trouble(N1)
        assert script.value(N1, "cold001") == COLD["cold001"]


@slow
def test_a_lower_replication_does_not_keep_the_damaged_copy() -> None:
    for node in (N1, N2, N3):
        with rotting(moves_max=2) as script:
            script.rot(node)
            script.set_cluster(replication=1, force=True)
            script.run_until(lambda: len(script.voters()) == 1, 60.0, "one copy")
            script.run(15.0)
            assert script.rotten() == [], "the last copy is damaged"


@pytest.mark.slow
def test_replicas_that_are_written_meanwhile_are_compared_at_one_index() -> None:
    with rotting() as script:
        for number in range(200):
            script.world.after(number * 0.003, script.send, N1, "PUT", f"/v1/kv/busy{number % 7}", b"x")
        script.run(0.1)
        assert script.verify(N2) == INTACT, "equal replicas differ"


@slow
@pytest.mark.parametrize("is_cut", [False, True], ids=["no CURRENT", "short manifest"])
def test_a_start_leaves_the_files_of_an_incomplete_tablet_alone(is_cut: bool) -> None:
    with rotting() as script:
        move_to_a_new_node(script, N3)
        tablet = Path(script.replica(N4).machine.engine.directory)
        script.kill(N4)
        (manifest,) = tablet.glob("MANIFEST-*")
        manifest.write_bytes(manifest.read_bytes()[:60]) if is_cut else (tablet / "CURRENT").unlink()
        before = {each: each.read_bytes() for each in tablet.iterdir()}
        script.restart(N4)
        script.run(1.0)
        assert N4 in script.damaged()
        assert {each: each.read_bytes() for each in tablet.iterdir()} == before


@pytest.mark.parametrize(
    "seed",
    [
        always(each) if each in (6, 62) else pytest.param(each, marks=pytest.mark.sim_long)
        for each in range(100)
    ],
)
def test_rot_at_one_node_at_a_time_heals_under_kills_cuts_a_join_and_a_split(seed: int) -> None:
    rng, written = Random(seed), dict(COLD)
    with rotting(scrub_s=rng.choice((4, 12)), seed=seed, moves_max=2, down_s=10, replace_s=15) as script:
        cluster = script.cluster
        for change in rng.sample([lambda: script.join(N4), lambda: script.set_cluster(shards=2)], 2):
            script.flush()
            change()
            script.run(rng.random() * 2)
            victim = rng.choice((N1, N2, N3))
            for shard in script.process(victim).node.host.replicas:
                any(script.rot(victim, number, shard) for number in rng.sample(range(20, 100), 10))
            for _ in range(5):
                node, key = rng.choice(sorted(cluster.processes)), f"warm{rng.random()}"
                if script.put(node, key, "1").status == 201:
                    written[key] = "1"
                read = script.get(node, cold := rng.choice(sorted(COLD)))
                assert read.status >= 500 or read.body.decode() == COLD[cold]
                rng.choice((script.kill, script.cut_power, script.part))(node)
                script.run(rng.random() * 2)
                script.mend()
                script.restart(*cluster.machines.keys() - cluster.processes.keys())
                script.run(rng.random() * 3)
            script.run(45.0)
            assert (script.rotten(), script.damaged()) == ([], {})
        for shard in cluster.shard_map.shards:
            assert list(script.verify(shard=shard).values()) == ["intact"] * 3
        assert script.values(N1, written) == written
