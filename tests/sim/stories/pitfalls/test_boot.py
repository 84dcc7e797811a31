"""Nodes that restart after losing their data: bad schedules on whole clusters, and their guards.

Each schedule passes on the real code, and must fail without its guard: here, or with a planted bug that
names it.
"""

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from kvstore.node.boot.agreement import Boot, NodeIdTaken
from kvstore.node.boot.first_start import StartupState
from kvstore.node.boot.identity import DataDirectory
from kvstore.node.disk.tablets import Tablets
from kvstore.node.parts.member import Member
from kvstore.node.peers.handshake import Addresses
from kvstore.types import NodeId
from kvstore.wal import RecoveredReplica
from kvstore.wire.boot_messages import MEMBER, BootState
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.stages.without_marks import without_marks
from tests.support.sim_files import SimFiles

N4 = NodeId("n4")


def _empty(script: Script, *names: NodeId) -> None:
    for number, name in enumerate(names):
        script.cluster.machines[name].files = SimFiles(1000 + number)


def _assert_kept(script: Script, at: NodeId, written: dict[str, str]) -> None:
    for key, value in written.items():
        assert script.value(at, key) == value, f"{key} was acknowledged and is gone"


def _written_by_n2_and_n3() -> tuple[Script, dict[str, str]]:
    """n1 lacks what the other two have acknowledged. The marks are a second guard."""
    script = Script()
    script.start()
    script.lead(N2)
    script.part(N1)
    written = script.fill(N2, 8)
    script.run(0.5)
    return script, written


# --- 20: an emptied node votes again


def emptied_node_meets_one_that_lags() -> None:
    script, written = _written_by_n2_and_n3()
    script.kill(N2, N3)
    _empty(script, N3)
    script.mend()
    script.restart(N3)
    script.run(12.0)
    if script.leader() is not None:
        _assert_kept(script, N1, written)
    [(name, error)] = script.exits
    assert (name, type(error)) == (N3, NodeIdTaken)
    assert "restore the old directory" in str(error), "it says what to do"
    script.start(N2)
    _assert_kept(script, N1, written)
    script.check()


def node_that_lost_its_log_meets_one_that_lags() -> None:
    script, written = _written_by_n2_and_n3()
    script.kill(N2, N3)
    files = script.cluster.machines[N3].files
    files.remove_tree("/data/wal")
    files.remove_tree("/data/tablets")
    script.mend()
    if script.try_to_start(N3) is not None:
        script.cluster.declare_lost(N3)
        script.restart(N3)
    script.run(12.0)
    if script.leader() is not None:
        _assert_kept(script, N1, written)
    assert script.damaged()[N3]
    script.start(N2)
    _assert_kept(script, N3, written)
    script.check()


def _take_the_word_of_any_member(patch: pytest.MonkeyPatch) -> None:
    def on_member(boot: Boot, theirs: BootState) -> None:
        boot._want(replace(boot._newest(), stage=MEMBER, accepted=theirs.accepted))

    patch.setattr(Boot, "_on_member", on_member)


def _make_what_is_missing(patch: pytest.MonkeyPatch) -> None:
    host_replicas = Member._host_replicas

    def make_and_host(member: Member) -> None:
        accepted, recovered = member.boot.identity.accepted, member._replicas.opening.recovered
        assert accepted is not None
        for record in member._resources.tablets.planned(accepted.plan, recovered):
            member._host.log.add([record], None)
            recovered.replicas[record.shard, record.incarnation] = RecoveredReplica(created=record)
        host_replicas(member)

    patch.setattr(Tablets, "check", lambda tablets, recovered, is_member: None)
    patch.setattr(Member, "_host_replicas", make_and_host)


def test_pitfall_20_an_emptied_node_neither_votes_nor_serves_and_says_what_to_run() -> None:
    emptied_node_meets_one_that_lags()


@pytest.mark.slow
def test_pitfall_20_an_emptied_node_is_caught_without_its_guard(monkeypatch: pytest.MonkeyPatch) -> None:
    _take_the_word_of_any_member(monkeypatch)
    with without_marks(), pytest.raises(AssertionError, match="was acknowledged and is gone"):
        emptied_node_meets_one_that_lags()


@pytest.mark.slow
def test_pitfall_20_a_node_that_lost_its_log_does_not_vote_as_if_it_were_new() -> None:
    node_that_lost_its_log_meets_one_that_lags()


@pytest.mark.slow
def test_pitfall_20_a_lost_log_is_caught_without_its_guard(monkeypatch: pytest.MonkeyPatch) -> None:
    _make_what_is_missing(monkeypatch)
    with without_marks(), pytest.raises(AssertionError, match="was acknowledged and is gone"):
        node_that_lost_its_log_meets_one_that_lags()


# --- 26: two emptied nodes begin a second history beside the existing one


def two_nodes_are_emptied_while_the_third_is_cut_off(
    before_return: Callable[[], None] = lambda: None,
) -> None:
    script = Script()
    script.start()
    script.lead(N1)
    written = script.fill(N1, 5)
    script.run(0.5)
    script.part(N1)
    script.kill(N2, N3)
    _empty(script, N2, N3)
    before_return()
    script.restart(N2, N3)
    script.run(8.0)
    answer = script.put(N2, "k0", "second history")
    assert answer.status == 503, "a second history has begun"
    script.mend()
    script.run(3.0)
    assert sorted(name for name, _error in script.exits) == [N2, N3]
    assert all(isinstance(error, NodeIdTaken) for _name, error in script.exits)
    assert script.value(N1, "k0", "stale") == written["k0"], "what was acknowledged is still there"
    script.check()


def _agree_among_those_who_are_there(patch: pytest.MonkeyPatch) -> None:
    create = Boot.__init__

    def create_without_n1(boot: Boot, identity: Any, seeds: Any, *arguments: Any, **more: Any) -> None:
        create(boot, identity, [seed for seed in seeds if seed != N1], *arguments, **more)

    patch.setattr(Boot, "__init__", create_without_n1)
    # Disable the startup check too: it would notice that the new cluster lacks a configured node.
    patch.setattr(StartupState, "check", lambda startup_state: None)


def test_pitfall_26_two_emptied_nodes_begin_no_second_history() -> None:
    two_nodes_are_emptied_while_the_third_is_cut_off()


@pytest.mark.slow
def test_pitfall_26_a_second_history_is_caught_without_its_guard(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(AssertionError, match="a second history has begun"):
        two_nodes_are_emptied_while_the_third_is_cut_off(
            lambda: _agree_among_those_who_are_there(monkeypatch),
        )


def all_founders_are_emptied_while_the_cluster_lives_on_another_node(listens: bool = True) -> None:
    """n4 has joined. Its messages take a second to reach the emptied founders."""
    script = Script(
        edit=lambda config: replace(
            config, timeouts=replace(config.timeouts, founding_s=3.0 if listens else 0.0)
        )
    )
    script.start()
    script.run(1.0)
    assert script.join(N4) == 201
    script.run(2.0)
    script.kill(N1, N2, N3)
    _empty(script, N1, N2, N3)
    script.network.delays = {(N4, name): 1.0 for name in (N1, N2, N3)}
    script.restart(N1, N2, N3)
    script.run(8.0)
    assert [type(error) for _name, error in script.exits] == [NodeIdTaken] * 3, "a second history has begun"


def test_emptied_founders_begin_no_second_history_beside_a_later_member() -> None:
    all_founders_are_emptied_while_the_cluster_lives_on_another_node()


@pytest.mark.slow
def test_emptied_founders_that_do_not_listen_first_are_caught() -> None:
    with pytest.raises(AssertionError, match="a second history has begun"):
        all_founders_are_emptied_while_the_cluster_lives_on_another_node(listens=False)


# --- a node changes its address before any node has saved the old one


def node_comes_back_elsewhere_right_after_the_founding(moves: int = 1) -> None:
    script = Script()
    script.start()
    script.lead(N1)
    written = script.fill(N1, 3)
    for move in range(moves):
        script.kill(N3)
        _move(script, N3, f"10.9.9.{move}")
        script.restart(N3)
        script.run(3.0)
    assert script.replica(N3).core.leader is not None, "nobody finds it"
    script.kill(N1)
    script.run(4.0)
    assert script.values(N3, written) == written, "it makes the quorum"
    script.check()


def _move(script: Script, name: NodeId, ip: str) -> None:
    """Give a node another address in its own configuration file, which the others do not see."""
    nodes = tuple(
        replace(each, client=f"{ip}:7400", peer=f"{ip}:7500") if each.id == name else each
        for each in script.cluster.config.nodes
    )
    script.cluster.config = replace(script.cluster.config, nodes=nodes)


def _forget_where_everybody_was(patch: pytest.MonkeyPatch) -> None:
    """Never save the addresses, like a node that crashes first or a release that saved them later."""
    patch.setattr(DataDirectory, "save_with", lambda directory, **fields: None)


def test_a_node_that_moves_right_after_the_founding_is_found_again() -> None:
    node_comes_back_elsewhere_right_after_the_founding()


def test_a_node_that_forgets_how_often_it_has_moved_is_found_by_what_it_says(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    _forget_where_everybody_was(monkeypatch)
    node_comes_back_elsewhere_right_after_the_founding(moves=2)


@pytest.mark.slow
def test_a_node_that_forgets_how_often_it_has_moved_is_lost_without_its_guard(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    _forget_where_everybody_was(monkeypatch)
    monkeypatch.setattr(Addresses, "reconciled", lambda addresses, reported: reported)
    with pytest.raises(AssertionError, match="nobody finds it"):
        node_comes_back_elsewhere_right_after_the_founding(moves=2)


@pytest.mark.slow
def test_a_cluster_whose_nodes_have_all_moved_at_once_finds_itself_by_its_files() -> None:
    script = Script()
    script.start()
    script.lead(N1)
    written = script.fill(N1, 3)
    script.kill(N1, N2, N3)
    for life in range(2):
        nodes = tuple(
            replace(each, client=f"10.1{life}.0.{number}:7400", peer=f"10.1{life}.0.{number}:7500")
            for number, each in enumerate(script.cluster.config.nodes)
        )
        script.cluster.config = replace(script.cluster.config, nodes=nodes)
        script.start()
        assert script.values(N2, written) == written
        script.kill(N1, N2, N3)
