"""The founding settings bind a member, even if its cluster.yaml has changed since."""

import pytest
from msgspec.structs import replace

from kvstore.base.config import Config, agreed_facts, as_text, config_hash, parse_config
from kvstore.node.boot.founding import in_force
from kvstore.node.boot.identity import VERSION, DirectoryIdentity, DirectoryRefused
from kvstore.wire.boot_messages import EMPTY, MEMBER
from kvstore.wire.peer import NodeAddress
from tests.unit.node.boot.sample import MEMBERS, PROPOSAL, TEXT

IDENTITY = DirectoryIdentity(
    VERSION,
    "demo",
    MEMBERS[0],
    b"d" * 16,
    MEMBER,
    accepted=PROPOSAL,
    addresses=tuple(NodeAddress(name, 1, f"{name}:2", f"{name}:1") for name in MEMBERS),
    founded=as_text(agreed_facts(parse_config(TEXT))),
)
OF_THE_FIRST_RELEASE = replace(IDENTITY, addresses=(), founded={})


def config(old: str = "", new: str = "", **environment: str) -> Config:
    assert old in TEXT
    return parse_config(TEXT.replace(old, new, 1) if old else TEXT, environment=environment)


@pytest.mark.parametrize("identity", [IDENTITY, OF_THE_FIRST_RELEASE])
def test_the_file_of_the_founding_holds_as_it_is(identity: DirectoryIdentity) -> None:
    assert in_force(config(), identity) == (config(), [])


def test_before_the_founding_the_file_alone_counts() -> None:
    changed = config("shards: 2", "shards: 8")
    assert in_force(changed, replace(IDENTITY, stage=EMPTY)) == (changed, [])


@pytest.mark.parametrize("identity", [IDENTITY, OF_THE_FIRST_RELEASE])
@pytest.mark.parametrize("shards", ["8", "auto"])
def test_other_shards_are_warned_of_and_not_used(identity: DirectoryIdentity, shards: str) -> None:
    held, [warning] = in_force(config(KVSTORE_SHARDS=shards), identity)
    assert (held.shards, held.has_auto_shards) == (2, False)
    assert warning == (
        f"cluster.yaml: shards: {shards} (set by KVSTORE_SHARDS) has no effect: the cluster was founded "
        "with 2; `kvctl cluster set --shards` changes it"
    )


def test_a_cluster_founded_with_auto_keeps_it_and_its_first_number_of_shards() -> None:
    auto = config("shards: 2", "shards: auto")
    saved = replace(IDENTITY, founded=as_text(agreed_facts(auto)))
    unsaved = replace(IDENTITY, founded={}, accepted=replace(PROPOSAL, config_hash=config_hash(auto)))
    assert in_force(auto, saved) == in_force(auto, unsaved) == (replace(auto, shards=2), [])
    held, [warning] = in_force(config(), saved)
    assert held.has_auto_shards
    assert "shards: 2 has no effect: the cluster was founded with auto" in warning


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("replication: 3", "replication: 1", "replication: 1 has no effect: the cluster was founded with 3"),
        (
            "virtual_nodes: 64",
            "virtual_nodes: 9",
            "virtual_nodes: 9 has no effect: the cluster was founded with 64",
        ),
    ],
)
def test_other_values_for_what_the_founding_fixed_are_warned_of_and_not_used(
    old: str, new: str, message: str
) -> None:
    held, [warning] = in_force(config(old, new), IDENTITY)
    assert warning.startswith(f"cluster.yaml: {message}")
    assert held == config()


def test_a_node_added_to_the_file_is_no_member() -> None:
    written = config("nodes:\n", 'nodes:\n  - {id: n4, client: "n4:1", peer: "n4:2"}\n')
    held, _ = in_force(written, IDENTITY)
    assert held.node_ids() == MEMBERS


def test_a_node_taken_out_of_the_file_stays_a_member_where_it_was_last_heard_of() -> None:
    line = '  - {id: n2, client: "n2:1", peer: "n2:2", host: h2, weight: 2}\n'
    written = replace(config(), nodes=tuple(node for node in config().nodes if node.id != "n2"))
    assert line in TEXT
    held, _ = in_force(written, IDENTITY)
    assert held.node("n2") == config().node("n2")
    with pytest.raises(DirectoryRefused, match="nodes: expected n2, a member of the cluster"):
        in_force(written, OF_THE_FIRST_RELEASE)


def test_labels_are_those_of_the_file() -> None:
    written = config("host: h3", "host: h9")
    assert in_force(written, IDENTITY) == (written, [])


@pytest.mark.parametrize(
    "addition",
    [
        "history: {revisions: 5}",
        "sessions: {lifetime_s: 9}",
        "timeouts: {election_ms_min: 1500}",
        "limits: {txn_ops_max: 5}",
    ],
)
def test_every_section_may_change_later(addition: str) -> None:
    written = parse_config(f"{TEXT}{addition}")
    assert in_force(written, IDENTITY) == (written, [])
