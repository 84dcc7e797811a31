"""An older copy of a data directory does not vote, and nodes that have merely crashed serve again."""

from itertools import combinations, product
from unittest.mock import patch

import msgspec
import pytest

from kvstore.base.config.settings import PlacementSettings
from kvstore.node.boot.identity import DirectoryRefused
from kvstore.node.rollback import marks, vouched
from kvstore.node.rollback.rejoining import OlderCopy
from kvstore.node.splits.retirement import Retirement
from kvstore.raft.messages import VoteRequest
from kvstore.types import META_SHARD, NodeId, ReplicaId, Term, node_of
from kvstore.wire import peer
from kvstore.wire.rollback_messages import LogEndsRequest
from tests.sim.stages.script import N1, N2, N3, SHARD, Script, with_timeouts
from tests.sim.stages.without_marks import without_marks
from tests.sim.world.cluster import DATA
from tests.sim.world.disk_images import Image

N4, N5 = NodeId("n4"), NodeId("n5")
ELECTION_S = 3.0
"""A start, the wait after it, and an election."""


def serving(**how):
    script = Script(**how)
    script.start()
    script.lead(N1)
    live_on(script)
    return script


def live_on(script, via=N1):
    for _ in range(8):
        assert script.put(via, "k", "old").status in (200, 201)
        script.run(0.5)


def waits(script, name):
    checks = script.process(name).node.health.readiness()
    return next((each.detail for each in checks if each.name == "vouched" and not each.is_ok), "")


def answer(script, name):
    """The value, or None without an answer."""
    response = script.get(name, "k")
    return response.body.decode() if response.status == 200 else None


def vouch(script, name):
    vouched.give(script.cluster.machines[name].files, DATA)


@pytest.mark.parametrize(
    ("long_dead", "killed", "returning"),
    [
        ("", "n1 n2 n3", "n1 n2 n3"),
        ("", "n1 n2 n3", "n2 n3"),
        ("n3", "n2", "n2"),
        ("n3", "n1 n2", "n1 n2"),
        ("n2", "n1", "n2"),
    ],
)
def test_a_majority_that_has_only_crashed_serves_again_as_soon_as_ever(long_dead, killed, returning):
    script = serving()
    script.cut_power(*long_dead.split())
    live_on(script)
    script.cut_power(*killed.split())
    script.run(5.0)
    script.restart(*returning.split())
    script.run_until(script.cluster.has_all_leaders, ELECTION_S, "a leader")
    assert answer(script, NodeId(returning.split()[0])) == "old"


def n3_went_on_without_n2():
    script = serving()
    script.kill(N2)
    live_on(script)
    script.cut_power(N1, N3)
    script.restart(N2, N3)
    script.run(10.0)
    return script


def test_a_node_whose_end_no_running_peer_saw_waits_and_says_for_whom():
    script = n3_went_on_without_n2()
    assert not script.leader()
    assert waits(script, N3).startswith("waits for n1, ")
    assert waits(script, N3).endswith("kvctl node vouch /data --yes")
    assert not waits(script, N2)
    script.start(N1)
    assert (answer(script, N3), waits(script, N3)) == ("old", "")


def test_restarts_do_not_make_a_peer_vouch_by_the_waiting_nodes_own_word():
    script = n3_went_on_without_n2()
    script.kill(N3)
    script.restart(N3)
    script.run(10.0)
    assert waits(script, N3)


def test_the_operators_word_ends_the_wait_once_and_the_awaited_node_may_return():
    script = n3_went_on_without_n2()
    vouch(script, N3)
    script.run_until(script.cluster.has_all_leaders, ELECTION_S, "a leader")
    live_on(script, N3)
    assert vouched.find(script.cluster.machines[N3].files, DATA) is None
    script.start(N1)
    assert (answer(script, N1), script.exits) == ("old", [])
    script.check()


def test_a_word_for_the_wrong_node_is_answered_as_not_enough_until_there_are_leaders():
    script = n3_went_on_without_n2()
    files = script.cluster.machines[N2].files
    vouch(script, N2)
    script.run(5.0)
    assert (vouched.find(files, DATA), vouched.is_leaderless(files, DATA)) == (None, True)
    vouch(script, N3)
    script.run_until(lambda: not vouched.is_leaderless(files, DATA), 5.0, "n2 notes its leaders")


def test_no_node_says_that_it_waits_for_one_that_runs():
    script = serving(nodes=5, replication=5)
    script.kill(N4)
    live_on(script)
    script.kill(N3)
    live_on(script)
    script.cut_power(N1, N2, N5)
    script.restart(N2, N3, N4)
    script.run(15.0)
    said = [waits(script, name).partition(", because")[0] for name in (N2, N3, N4)]
    assert any(said)
    assert not any(name in each for each in said for name in (N2, N3, N4)), said


def take(script, via, *dead):
    body = msgspec.json.encode({"step": "take", "dead": dead, "revision": 1 << 20})
    pending = script.send(via, "POST", "/v1/cluster/recover", body, {"KV-Timeout": "30s"})
    script.run_until(lambda: pending.is_done, 31.0, "the recovery")
    assert pending.status == 200, pending.response


def test_a_recovery_that_finds_no_lost_shard_vouches_for_nobody():
    script = n3_went_on_without_n2()
    take(script, N2, N1)
    script.run(5.0)
    assert waits(script, N3)


def test_a_recovery_works_on_nodes_that_wait_for_the_dead():
    script = Script(nodes=5, shards=4)
    script.start()
    live_on(script)
    shards = {
        each: set(
            map(node_of, script.cluster.leader_of(each).node.host.replicas[each].core.configuration.voters)
        )
        for each in (META_SHARD, *range(4))
    }
    dead = next(
        {*pair}
        for pair in combinations(script.cluster.machines, 2)
        if len(shards[META_SHARD] & {*pair}) == 1 and any({*pair} <= each for each in shards.values())
    )
    alive = sorted(script.cluster.machines.keys() - dead)
    script.kill(*script.cluster.machines)
    for name in alive:
        Image(script.cluster, name).put_back(as_new_files=True)
    script.restart(*alive)
    script.run(5.0)
    assert script.leader(META_SHARD) is None, "the meta shard has its majority, and waits"
    take(script, alive[0], *dead)
    script.run_until(script.cluster.has_all_leaders, ELECTION_S, "all shards have leaders")


def rolled_back_after_a_write_that_n2_lacks():
    script = serving()
    image = Image(script.cluster, N3)
    live_on(script)
    script.kill(N2)
    live_on(script)
    assert script.put(N1, "k", "new").status == 200
    script.cut_power(N1, N3)
    image.put_back()
    script.restart(N2, N3)
    script.run(10.0)
    return script


def test_a_disk_that_is_rolled_back_in_place_stops_and_stays_refused():
    script = rolled_back_after_a_write_that_n2_lacks()
    assert answer(script, N2) is None, "the older copy has voted"
    assert [(name, type(error)) for name, error in script.exits] == [(N3, OlderCopy)]
    assert isinstance(script.try_to_start(N3), DirectoryRefused)


def test_nobody_awaits_an_older_copy_even_after_the_restart_of_the_peer_that_found_it():
    script = rolled_back_after_a_write_that_n2_lacks()
    script.cut_power(N2)
    script.start(N1, N2)
    assert answer(script, N2) == "new"


def test_an_older_copy_for_which_the_operator_vouches_offline_catches_up():
    script = rolled_back_after_a_write_that_n2_lacks()
    script.start(N1)
    vouch(script, N3)
    script.restart(N3)
    script.run(5.0)
    assert (script.value(N3, "k", "stale"), len(script.exits)) == ("new", 1)


def test_a_word_from_before_the_start_lets_a_node_start_and_a_second_one_ends_its_wait():
    script = rolled_back_after_a_write_that_n2_lacks()
    vouch(script, N3)
    script.restart(N3)
    script.run(10.0)
    assert (waits(script, N3).startswith("waits for n1, "), len(script.exits)) == (True, 1)
    vouch(script, N2)  # The copy has not seen it stop.
    assert answer(script, N2) is None
    vouch(script, N3)
    script.run_until(script.cluster.has_all_leaders, ELECTION_S, "a leader")


def test_a_copy_that_has_the_operators_word_does_not_vote():
    for is_running, as_new_files in product((False, True), repeat=2):
        put_back_a_copy_with_the_word(is_running, as_new_files)


def put_back_a_copy_with_the_word(is_running, as_new_files):
    """n2 is away throughout, so it cannot know that the word has been used."""
    script = serving()
    script.kill(N2)
    live_on(script)
    script.kill(N3)
    vouch(script, N3)
    image = Image(script.cluster, N3)
    script.restart(N3)
    script.run(2.0)
    vouch(script, N3)
    if is_running:
        image = Image(script.cluster, N3)
    script.run(ELECTION_S)
    assert script.put(N1, "k", "new").status == 200
    script.run(0.004)  # A commit notice that reached the copy would show it what it has lost.
    script.cut_power(N1, N3)
    image.put_back(as_new_files=as_new_files)
    script.restart(N2, N3)
    assert answer(script, N2) is None, "the copy has voted"
    assert waits(script, N3).startswith("waits for n1, ")
    script.start(N1)
    assert answer(script, N2) == "new"


def test_a_copy_that_has_a_used_word_is_refused_until_the_operator_vouches_again():
    script = serving()
    script.kill(N3)
    vouch(script, N3)
    image = Image(script.cluster, N3)
    script.start(N3)
    live_on(script)
    script.kill(N3)
    image.put_back()
    script.restart(N3)
    script.run(5.0)
    assert [(name, type(error)) for name, error in script.exits] == [(N3, OlderCopy)], "a word counted twice"
    vouch(script, N3)
    script.restart(N3)
    live_on(script, N3)
    assert len(script.exits) == 1


def test_a_word_that_outlives_a_crash_does_not_make_its_own_node_an_older_copy():
    script = serving()
    script.kill(N3)
    vouch(script, N3)
    with patch.object(vouched, "take_back"):
        script.start(N3)
        live_on(script)
    script.cut_power(N1, N3)
    script.restart(N3)
    script.run_until(script.cluster.has_all_leaders, 2 * ELECTION_S, "a leader")
    assert (answer(script, N3), script.exits) == ("old", [])


def copied_back_just_after_a_write_that_n2_lacks():
    """No mark shows it, and n2 saw the end of the copy's last process."""
    script = serving()
    script.kill(N2)
    image = Image(script.cluster, N3)
    assert script.put(N1, "k", "new").status == 200
    script.cut_power(N1, N3)
    image.put_back(as_new_files=True)
    script.restart(N2, N3)
    return script


def test_no_peer_vouches_for_new_files():
    script = copied_back_just_after_a_write_that_n2_lacks()
    assert answer(script, N2) is None, "the copy has voted"
    script.start(N1)
    assert (answer(script, N2), script.exits) == ("new", [])


def test_a_copy_votes_for_no_log_that_ends_before_one_that_it_was_told_of():
    script = copied_back_just_after_a_write_that_n2_lacks()
    script.restart(N1)
    script.run(0.5)
    script.kill(N1)
    assert answer(script, N2) is None, "the copy has voted below its floor"
    assert waits(script, N3).startswith("waits for n1, ")
    script.kill(N3)
    script.restart(N3)
    assert answer(script, N2) is None, "a restart has made the copy forget its floor"
    script.start(N1)
    assert answer(script, N2) == "new"


def test_a_question_that_arrives_late_does_not_make_its_sender_an_older_copy():
    """Its mark has risen meanwhile. Seed 21000121 of --rollback lost a write so."""
    script, questions = serving(), []

    def keep(source, target, message):
        if (source, target, type(message)) == (N1, N3, LogEndsRequest):
            questions.append(message)
        return message

    script.network.sift = keep
    script.kill(N1)
    script.start(N1)
    script.lead(N1)
    live_on(script)
    script.kill(N2)
    image = Image(script.cluster, N3)
    assert script.put(N1, "k", "new").status == 200
    script.cut_power(N3)
    image.put_back(as_new_files=True)
    script.restart(N3)
    script.run(0.3)
    script.kill(N1)
    for question in questions:
        script.network.inject(N1, N3, question)
    script.restart(N2)
    assert answer(script, N2) is None, "the copy has voted"
    script.start(N1)
    assert answer(script, N2) == "new"


def test_a_node_that_has_only_crashed_does_not_wait_for_a_longer_log_that_has_died_since():
    script = serving()
    script.part(N1)
    script.send(N1, "PUT", "/v1/kv/k", b"never committed")
    script.run(0.1)
    script.cut_power(N1, N2, N3)
    script.mend()
    script.restart(N1, N2, N3)
    script.run(0.5)
    assert script.replica(N2).core.is_below_floor
    script.kill(N1)
    script.run_until(script.cluster.has_all_leaders, 2 * ELECTION_S, "a leader")


def test_a_node_names_the_peer_whose_longer_log_it_awaits_although_that_peer_is_up():
    script = serving()
    script.kill(N3)
    live_on(script)
    script.kill(N2)
    script.send(N1, "PUT", "/v1/kv/k", b"never committed")
    script.run(0.3)
    script.kill(N1)
    script.sift(lambda source, target, message: source != N1)
    script.restart(N1, N2, N3)
    script.run(10.0)
    assert waits(script, N2).startswith("waits for n1, ")


def test_a_node_that_is_left_alone_keeps_its_mark_also_with_long_timeouts():
    script = serving(edit=with_timeouts(election_ms_min=3000, election_ms_max=6000))
    script.kill(N2)
    live_on(script)
    script.process(N3).runtime.paused_until = script.world.now + 1000
    for _ in range(100):
        script.send(N1, "PUT", "/v1/kv/x", b"1")
        script.run(0.1)
    script.cut_power(N1, N3)
    script.start(N1, N3)


def test_an_older_copy_stops_also_if_the_peer_that_knows_does_not_hear_it():
    script = serving()
    image = Image(script.cluster, N3)
    live_on(script)
    script.kill(N2, N3)
    image.put_back()
    script.cut(N3, N1)
    script.restart(N3)
    script.run(5.0)
    assert [(name, type(error)) for name, error in script.exits] == [(N3, OlderCopy)]


def test_a_node_waits_for_an_older_copy_whose_questions_were_lost_until_the_operator_vouches():
    script = serving()
    image = Image(script.cluster, N3)
    live_on(script)
    script.kill(N2)
    live_on(script)
    assert script.put(N1, "k", "new").status == 200
    script.cut_power(N1, N3)
    image.put_back()
    script.cut(N3, N2)
    script.restart(N2, N3)
    script.run(10.0)
    assert [(name, type(error)) for name, error in script.exits] == [(N3, OlderCopy)]
    script.restart(N1)
    script.run(10.0)
    assert waits(script, N1).startswith("waits for n3, ")
    vouch(script, N1)
    script.run_until(script.cluster.has_all_leaders, ELECTION_S, "a leader")
    assert answer(script, N2) == "new"


def test_a_copy_gives_no_second_vote_in_a_term():
    script = serving()
    image = Image(script.cluster, N3)
    script.lead(N2)
    script.kill(N3)
    image.put_back(as_new_files=True)
    script.sift(lambda source, target, message: isinstance(message, VoteRequest) or target != N3)
    script.restart(N3)
    script.run(1.2)
    won, voter = script.replica(N2).core, script.replica(N3).core
    rival = ReplicaId(script.replica(N1).me)
    request = VoteRequest(
        source=rival,
        target=voter.me,
        term=Term(won.term),
        last_index=won.last_index,
        last_term=won.log.last_term,
        is_pre_vote=False,
        is_transfer=True,
        clock_ms=0,
        commit=0,
        commit_term=Term(0),
    )
    script.network.inject(N1, N3, peer.RaftMessages(SHARD, (request,)))
    script.run(0.1)
    assert (voter.term, script.exits) == (won.term, [])
    assert voter.vote != rival, "it has voted twice in a term"


def test_a_vote_that_a_copy_has_forgotten_elects_no_candidate_that_was_paused():
    script = serving(nodes=5, replication=5)
    image, delayed = Image(script.cluster, N3), []

    def only_n3_hears_the_campaign(source, target, message):
        if isinstance(message, VoteRequest) and target == N4:
            delayed.append(message)
        return source not in (N2, N3) or target in (N2, N3)

    script.sift(only_n3_hears_the_campaign)
    script.process(N1).node.transfers.ask(SHARD, N2)
    candidate = script.replica(N2).core
    script.run_until(lambda: len(candidate.votes) == 2, 1.0, "n3 has voted")
    script.process(N2).runtime.paused_until = script.world.now + 1000
    script.part(N2)
    script.kill(N3)
    image.put_back(as_new_files=True)
    script.sift(lambda *_: True)
    script.restart(N3)
    script.run(ELECTION_S)
    script.part(N4)
    assert script.put(N1, "k", "new").status == 200

    script.mend()
    script.part(N1, N2, N4)
    script.network.inject(N2, N4, peer.RaftMessages(SHARD, tuple(delayed)))
    script.process(N2).runtime.wake()
    script.run(0.2)
    assert not candidate.is_leader, "a forgotten vote has elected a leader"
    script.mend()
    assert answer(script, N2) == "new"
    script.check()


@pytest.mark.parametrize("is_founder", [True, False])
def test_a_copy_awaits_the_voters_that_its_log_names_and_its_tablet_does_not(is_founder):
    script = Script(
        replication=1, edit=lambda config: msgspec.structs.replace(config, placement=PlacementSettings())
    )
    script.start()
    founder = script.leader()
    script.set_cluster(replication=3)
    core = script.replica(founder).core
    script.run_until(lambda: len(core.configuration.voters) == 3, 25.0, "three voters")
    script.run(5.0)
    leader, other = (name for name in (N1, N2, N3) if name != founder)
    copy, behind = (founder, other) if is_founder else (other, founder)
    script.lead(leader)
    live_on(script)
    script.kill(behind)
    image = Image(script.cluster, copy)
    assert script.put(leader, "k", "new").status == 200
    script.cut_power(leader, copy)
    image.put_back(as_new_files=True)
    script.restart(behind, copy)
    assert answer(script, behind) is None, "the copy has voted"
    assert waits(script, copy).startswith(f"waits for {leader}, ")
    script.start(leader)
    assert answer(script, behind) == "new"
    script.check()


@pytest.mark.parametrize("knows_of_the_move", [True, False])
def test_a_copy_awaits_a_voter_that_has_come_since_its_image(knows_of_the_move):
    script = serving(nodes=4)
    script.lead(N2)
    core = script.replica(N3).core
    assert script.ask(N2, "POST", "/v1/shards/0/move", b'{"from":"n1","to":"n4"}').status == 202
    script.run_until(lambda: bool(core.configuration.learners), 10.0, "n4 is a learner")
    script.run_until(lambda: bool(script.replica(N2).core.log.unapplied_configurations), 10.0, "the swap")
    image = Image(script.cluster, N3)
    script.run_until(lambda: N1 not in str(core.configuration), 10.0, "n1 has left")
    script.lead(N4)
    if knows_of_the_move:
        image = Image(script.cluster, N3)
    script.part(N2)
    assert script.put(N4, "k", "new").status == 200
    script.cut_power(N3, N4)
    image.put_back(as_new_files=True)
    script.mend()
    script.restart(N3)
    assert answer(script, N2) is None, "the copy has voted"
    script.start(N4)
    assert (answer(script, N2), script.exits) == ("new", [])


def test_a_copy_awaits_all_nodes_if_one_of_its_voters_has_moved_away():
    script = serving(nodes=4)
    script.lead(N2)
    core = script.replica(N2).core
    script.sift(lambda source, target, message: source != N4)
    assert script.ask(N2, "POST", "/v1/shards/0/move", b'{"from":"n1","to":"n4"}').status == 202
    script.run_until(lambda: bool(core.configuration.learners), 10.0, "n4 is a learner")
    script.run(1.0)
    script.sift(lambda source, target, message: N3 not in (source, target))
    while not core.log.unapplied_configurations and N1 in map(node_of, core.configuration.voters):
        image = Image(script.cluster, N2)
        script.run(0.02)
    script.run_until(lambda: SHARD not in script.process(N1).node.host.replicas, 10.0, "n1 has left")
    assert script.put(N2, "k", "new").status == 200
    script.cut_power(N2, N4)
    image.put_back(as_new_files=True)
    script.mend()
    script.restart(N2)
    assert answer(script, N3) is None, "the copy has voted"
    assert waits(script, N2).startswith("waits for n4, ")
    script.restart(N4)
    script.run_until(script.cluster.has_all_leaders, 2 * ELECTION_S, "a leader")
    assert (answer(script, N3), script.exits) == ("new", [])


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_copy_awaits_all_nodes_if_one_of_its_voters_was_removed(is_copy):
    script = serving(nodes=4)
    script.lead(N4, META_SHARD)
    script.part(N1, N3)
    image = Image(script.cluster, N1)
    assert script.ask(N1, "POST", "/v1/shards/0/move", b'{"from":"n2","to":"n4"}').status == 202
    script.run_until(lambda: SHARD not in script.process(N2).node.host.replicas, 10.0, "n2 has left")
    assert script.ask(N4, "DELETE", "/v1/nodes/n2").status in (200, 202)
    script.run_until(lambda: N2 not in script.cluster.processes, 10.0, "n2 is removed")
    assert script.put(N1, "k", "new").status == 200
    script.cut_power(N1, N4)
    if is_copy:
        image.put_back(as_new_files=True)
    script.mend()
    script.restart(N1)
    assert answer(script, N3) is None, "the copy has voted"
    assert waits(script, N1).startswith("waits for n4, ")
    script.restart(N4)
    script.run(2 * ELECTION_S)
    assert answer(script, N3) == "new"


@pytest.mark.parametrize("knows_the_node", [True, False])
def test_a_copy_awaits_a_node_that_has_replaced_a_voter_since_its_image(knows_the_node):
    script = serving()
    image = Image(script.cluster, N1)
    script.lead(N2, META_SHARD)
    script.part(N1, N3)
    assert script.join(N4, N2) == 201
    script.run(3.0)
    if knows_the_node:
        image = Image(script.cluster, N1)
    held = script.process(N2).node.host.replicas
    for shard in (SHARD, META_SHARD):
        assert script.ask(N2, "POST", f"/v1/shards/{shard}/move", b'{"from":"n2","to":"n4"}').status == 202
        script.run_until(lambda shard=shard: shard not in held, 20.0, "n2 has left")
    script.lead(N4, META_SHARD)
    assert script.ask(N4, "DELETE", "/v1/nodes/n2").status in (200, 202)
    script.run_until(lambda: N2 not in script.cluster.processes, 10.0, "n2 is removed")
    assert script.put(N1, "k", "new").status == 200
    script.cut_power(N1, N4)
    image.put_back(as_new_files=True)
    script.mend()
    script.restart(N1)
    assert answer(script, N3) is None, "the copy has voted"
    assert waits(script, N1).startswith("waits for n4, ")
    script.restart(N4)
    script.run(2 * ELECTION_S)
    assert answer(script, N3) == "new"


@pytest.mark.parametrize("as_new_files", [True, False])
def test_a_copy_whose_own_replica_has_moved_away_elects_nobody(as_new_files):
    script = serving(nodes=4)
    script.lead(N1, META_SHARD)
    core = script.replica(N1).core
    script.sift(lambda source, target, message: source != N4)
    assert script.ask(N1, "POST", "/v1/shards/0/move", b'{"from":"n2","to":"n4"}').status == 202
    script.run_until(lambda: bool(core.configuration.learners), 10.0, "n4 is a learner")
    script.run(1.0)
    script.sift(lambda source, target, message: N3 not in (source, target))
    while not core.log.unapplied_configurations and N2 in map(node_of, core.configuration.voters):
        image = Image(script.cluster, N2)
        script.run(0.02)
    script.run_until(lambda: N2 not in map(node_of, core.configuration.members()), 10.0, "n2 has left")
    script.cut_power(N2)
    script.part(N3)
    script.sift(lambda *_: True)
    assert script.put(N1, "k", "new").status == 200
    image.put_back(as_new_files=as_new_files)
    script.restart(N2)
    script.run(0.3)
    script.mend()
    script.part(N3, N1, N4)
    script.run(4.0)
    assert answer(script, N3) != "old", "the copy has voted"
    script.mend()
    script.run(5.0)
    assert answer(script, N3) == "new"
    assert SHARD not in script.process(N2).node.host.replicas
    script.check()


def test_a_copy_elects_nobody_in_a_split_shard_that_a_voter_has_destroyed():
    """That voter may have been the only one to know the newest term."""
    script = serving()
    script.set_cluster(shards=2)
    script.wait_for_seal()
    with patch.object(Retirement, "retire_below"):
        script.run(3.0)
        script.process(N2).node.replicas.hosting.destroy((SHARD, script.replica(N2).incarnation))
        script.run(0.5)
        script.kill(N1, N3)
        Image(script.cluster, N3).put_back(as_new_files=True)
        script.restart(N1, N3)
        script.run(2 * ELECTION_S)
        assert not script.leader(), "the copy has voted"
        assert answer(script, N3) == "old"
    script.wait_for_splits(2)
    assert not waits(script, N3)


@pytest.mark.parametrize("is_voucher_first", [False, True])
def test_a_copy_adopts_the_term_of_a_peer_that_answers_after_the_voucher(is_voucher_first):
    script = serving()
    image = Image(script.cluster, N3)
    deposed, successor = script.replica(N1).core, script.replica(N2).core
    script.process(N1).node.transfers.ask(SHARD, N2)
    script.run_until(lambda: successor.term > deposed.term, 1.0, "n2 campaigns")
    script.part(N1)
    script.process(N1).runtime.paused_until = script.world.now + 1000
    assert script.put(N2, "k", "new").status == 200
    script.kill(N2, N3)
    image.put_back()
    script.mend()
    script.part(N1, N2)
    script.restart(N3)
    steps = [lambda: script.restart(N2), script.process(N1).runtime.wake]
    for step in reversed(steps) if is_voucher_first else steps:
        step()
        script.run(0.3)
    assert answer(script, N1) != "old", "a deposed leader has served a read"


def test_a_waiting_replica_confirms_no_read_of_a_deposed_leader():
    script = serving()
    image = Image(script.cluster, N3)
    script.process(N1).runtime.paused_until = script.world.now + 30.0
    script.part(N1)
    script.run_until(lambda: script.leader() != N1, 5.0, "another leader")
    assert script.put(N2, "k", "new").status == 200
    script.kill(N2, N3)
    image.put_back(as_new_files=True)
    script.mend()
    script.restart(N3)
    script.replica(N1).core.elapsed = 0
    script.process(N1).runtime.wake()
    assert answer(script, N1) is None, "a deposed leader has served a read"


@pytest.mark.parametrize(("nodes", "down"), [(1, ()), (3, ()), (5, (N5,))])
def test_a_directory_moves_to_a_new_disk_alone_or_beside_a_serving_majority(nodes, down):
    script = serving(nodes=nodes, replication=nodes)
    script.kill(*down)
    live_on(script)
    script.kill(N1)
    Image(script.cluster, N1).put_back(as_new_files=True)
    script.restart(N1)
    script.run(ELECTION_S + 1.0)
    assert not waits(script, N1)
    script.lead(N1)


def test_the_nodes_of_a_whole_cluster_move_to_new_disks():
    script = serving()
    script.kill(N1, N2, N3)
    for name in (N1, N2, N3):
        Image(script.cluster, name).put_back(as_new_files=True)
    script.start()
    assert answer(script, N1) == "old"


def test_an_idle_node_logs_marks_only_now_and_then():
    script = serving()
    script.run(10.0)
    log = script.process(N1).node.wal
    before = log.sync_count
    script.run(6 * marks.IDLE_S)
    assert log.sync_count - before <= 6 * 3


def test_an_image_of_an_idle_node_grows_old_too():
    script = serving()
    script.run(10.0)
    image = Image(script.cluster, N3)
    script.run(marks.IDLE_S + 2.0)
    script.kill(N2)
    assert script.put(N1, "k", "new").status == 200
    script.cut_power(N1, N3)
    image.put_back()
    script.restart(N2, N3)
    assert answer(script, N2) is None, "the older copy has voted"


def test_a_peer_that_left_an_idle_cluster_does_not_vouch_for_a_later_image():
    script = serving()
    script.run(10.0)
    script.kill(N2)
    script.run(5.0)
    image = Image(script.cluster, N3)
    assert script.put(N1, "k", "new").status == 200
    script.cut_power(N1, N3)
    image.put_back()
    script.restart(N2, N3)
    assert answer(script, N2) is None, "the older copy has voted"


def test_an_image_from_before_the_first_mark_is_an_older_copy():
    with without_marks():
        script = serving()
        image = Image(script.cluster, N3)
    for name in script.cluster.machines:
        script.kill(name)
        script.start(name)
    script.run(2.0)
    live_on(script)
    script.kill(N3)
    image.put_back()
    script.restart(N3)
    script.run(1.0)
    assert [(name, type(error)) for name, error in script.exits] == [(N3, OlderCopy)]


def test_a_node_whose_newest_mark_has_rotted_is_no_older_copy():
    script = serving()
    script.kill(N3)
    files = script.cluster.machines[N3].files
    place = files.place(f"{DATA}/wal").encode()
    for path, content in files.contents().items():
        found = [at for at in range(len(content)) if "wal-" in path and content.startswith(place, at)]
        for offset in found[2:]:
            files.flip(path, offset)
    script.restart(N3)
    live_on(script)
    assert (script.exits, waits(script, N3)) == ([], "")
