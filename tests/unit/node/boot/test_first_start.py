"""What a node persists after it becomes a member, and before its replicas send their first message."""

import logging

import pytest
from msgspec.structs import replace

from kvstore.base.config import Config, config_hash, parse_config
from kvstore.errors import Fatal
from kvstore.node.boot.first_start import StartupState
from kvstore.node.boot.identity import DataDirectory
from kvstore.node.peers.handshake import Addresses
from kvstore.types import NodeId
from kvstore.wire.boot_messages import MEMBER
from kvstore.wire.peer import NodeAddress
from tests.support.fake_runtime import FakeRuntime
from tests.support.sim_files import SimFiles
from tests.unit.node.boot.sample import PROPOSAL, TEXT

N1 = NodeId("n1")


class Member:
    """The data directory of one member, and its starts."""

    def __init__(self) -> None:
        self.files = SimFiles()
        self.runtime = FakeRuntime()
        self.directory = DataDirectory.open(self.files, "/data", "demo", N1)
        accepted = replace(PROPOSAL, config_hash=config_hash(parse_config(TEXT)))
        self.directory.save_with(stage=MEMBER, accepted=accepted)
        self.hosts = 0

    def start(self, addition: str = "", held: Config | None = None) -> StartupState:
        config = parse_config(TEXT + addition)
        self.addresses = Addresses()
        self.addresses.announce(N1, "n1:2", "n1:1")
        startup_state = StartupState(config, held or config, self.directory, self.addresses, self.runtime)
        startup_state.check()
        startup_state.persist(self._host)
        return startup_state

    def _host(self) -> None:
        self.hosts += 1


def test_the_first_start_writes_all_down_before_it_goes_on_and_later_ones_need_not() -> None:
    member = Member()
    member.start()
    assert member.hosts == 0
    member.runtime.run()
    assert member.hosts == 1
    kept = member.directory.identity
    assert kept.addresses[0].peer == "n1:2"
    assert (kept.founded["shards"], kept.founded["virtual_nodes"], kept.election_ms) == ("2", "64", 1000)
    member.start()
    assert member.hosts == 2


@pytest.mark.slow
def test_a_shorter_timeout_waits_until_the_longer_promise_is_over() -> None:
    member = Member()
    member.start("timeouts: {election_ms_min: 1500}")
    member.runtime.run()
    member.start("timeouts: {election_ms_min: 900}")
    member.runtime.run(1.4)
    assert (member.hosts, member.directory.identity.election_ms) == (1, 1500)
    member.runtime.run(0.2)
    assert (member.hosts, member.directory.identity.election_ms) == (2, 900)


def test_an_address_that_is_learnt_during_that_wait_is_kept() -> None:
    member = Member()
    member.start("timeouts: {election_ms_min: 1500}")
    member.runtime.run()
    startup_state = member.start("timeouts: {election_ms_min: 900}")
    member.addresses.merge([NodeAddress(NodeId("n2"), 3, "n2:4", "n2:3")], me=N1)
    startup_state.save_addresses()
    member.runtime.run(2.0)
    assert [each.peer for each in member.directory.identity.addresses] == ["n1:2", "n2:4"]


def test_a_disk_that_takes_nothing_does_not_keep_a_member_from_serving(
    caplog: pytest.LogCaptureFixture,
) -> None:
    member = Member()
    member.files.fail("write", path_part="identity")
    with caplog.at_level(logging.WARNING):
        member.start()
        member.runtime.run()
    assert member.hosts == 1
    assert "identity of /data could not be written" in caplog.text


def test_a_file_that_was_changed_while_the_cluster_was_founded_needs_another_start() -> None:
    member = Member()
    other = replace(parse_config(TEXT), replication=1)
    with pytest.raises(Fatal, match="was changed during the first boot: start this node again"):
        member.start(held=other)
