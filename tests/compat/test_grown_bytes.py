"""Golden bytes of the messages and records that have gained fields since an earlier release."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from kvstore.core.wire.cache_messages import CachedFill, CachedLookup, CacheRequest
from kvstore.core.wire.peer import ForwardCached, Refusal, decode, encode
from kvstore.node.boot.identity import decode_identity, encode_identity
from kvstore.node.meta import cluster_map
from tests.compat.peer_samples import GROWN, IDENTITY, PROPOSAL

GOLDEN = Path(__file__).with_name("grown_frames.txt")
WITH_MIN_LEVEL = replace(
    IDENTITY, version=2, accepted=replace(PROPOSAL, level=1), founded={"shards": "8"}, election_ms=1000
)


def current() -> dict[str, str]:
    frames = {type(sample).__name__: encode([sample]).hex() for sample in GROWN}
    return frames | {"Identity": encode_identity(WITH_MIN_LEVEL).hex()}


def golden() -> dict[str, str]:
    """Of several lines for one message, the last has today's fields."""
    return dict(line.split() for line in GOLDEN.read_text().splitlines())


@pytest.mark.parametrize("sample", GROWN, ids=lambda sample: type(sample).__name__)
def test_new_fields_are_written_as_the_golden_bytes_and_read_from_them(sample: object) -> None:
    name = type(sample).__name__
    assert golden()[name] == current()[name]
    assert decode(bytes.fromhex(golden()[name])) == [sample]


def test_so_is_the_fill_of_a_cache() -> None:
    fill = CachedFill(b"b", b"1", None, 5000, True, b"token")
    sample = ForwardCached(15, 7, CacheRequest("pages", 40, (fill,)), 750)
    frame = bytes.fromhex(
        "c1e70cd59195210f0794a5706167657328919705c40162c40131c0cd1388c3c405746f6b656ec0cd02ee"
    )
    assert (encode([sample]), decode(frame)) == (frame, [sample])


def test_so_is_the_get_that_asks_for_a_fill_token() -> None:
    sample = ForwardCached(15, 7, CacheRequest("pages", 40, (CachedLookup(b"b"),)), 750)
    frame = bytes.fromhex("6d3c00b69195210f0794a5706167657328919206c40162c0cd02ee")
    assert (encode([sample]), decode(frame)) == (frame, [sample])


def test_so_is_the_identity_file() -> None:
    assert golden()["Identity"] == current()["Identity"]
    assert decode_identity(bytes.fromhex(golden()["Identity"]), "identity") == WITH_MIN_LEVEL


def test_a_proposal_of_the_sixth_release_does_not_put_zones_first() -> None:
    frame = (
        "d59900a691990ca26e31c410000102030405060708090a0b0c0d0e0f0181a6736861726473a231369202c4106e6e6e6e"
        "6e6e6e6e6e6e6e6e6e6e6e6e969202c4106e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6ec410000102030405060708090a0b0c"
        "0d0e0fc4046861736891920792a46e312f31a46e322f339292a26e31c410000102030405060708090a0b0c0d0e0f92a2"
        "6e32c410000102030405060708090a0b0c0d0e0f01c202"
    )
    identity = (
        "4b5649448fc9c9e09a02a464656d6fa26e31c410000102030405060708090a0b0c0d0e0f029202c4106e6e6e6e6e6e6e"
        "6e6e6e6e6e6e6e6e6e969202c4106e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6ec410000102030405060708090a0b0c0d0e0f"
        "c4046861736891920792a46e312f31a46e322f339292a26e31c410000102030405060708090a0b0c0d0e0f92a26e32c4"
        "10000102030405060708090a0b0c0d0e0f019194a26e3104ad31302e302e302e313a37353031ad31302e302e302e313a"
        "3734303181a6736861726473a138cd03e8"
    )
    [state] = decode(bytes.fromhex(frame))
    assert state.accepted == replace(PROPOSAL, level=1, zones_first=False)
    assert decode_identity(bytes.fromhex(identity), "identity") == WITH_MIN_LEVEL


@pytest.mark.parametrize(("zones_first", "more"), [(False, b""), (True, b',"zones_first":true')])
def test_the_settings_name_zones_first_only_if_it_is_on(zones_first: bool, more: bytes) -> None:
    settings = cluster_map.ClusterSettings(3, 64, zones_first)
    stored = b'{"replication":3,"virtual_nodes":64%s}' % more
    assert (cluster_map.encode(settings), cluster_map.decode_settings(stored)) == (stored, settings)


def test_a_heartbeat_of_the_second_release_has_no_state_hashes() -> None:
    [heartbeat] = decode(bytes.fromhex("c30a1d2891970203cd03e8919307a46e312f3105919207ce00015f90910501"))
    assert (heartbeat.level, heartbeat.hashes) == (1, ())


def test_raft_messages_of_the_second_release_are_not_from_a_lagging_replica() -> None:
    frame = (
        "4a49a1ec91930407929607a46e312f31a46e322f3305cd012c93cd012c059592a46e312f31"
        "a46e322f3391a46e312f3191a46e322f3390099608a46e312f31a46e322f3305cd012c05"
    )
    [envelope] = decode(bytes.fromhex(frame))
    assert (len(envelope.messages), envelope.defers_apply) == (2, False)


def test_raft_messages_of_the_third_release_name_no_promise() -> None:
    frame = (
        "7cedd15391940407929607a46e312f31a46e322f3305cd012c93cd012c059592a46e312f31"
        "a46e322f3391a46e312f3191a46e322f3390099608a46e312f31a46e322f3305cd012c05c3"
    )
    [envelope] = decode(bytes.fromhex(frame))
    assert (envelope.defers_apply, envelope.promise_ms) == (True, None)


def test_messages_of_the_sixth_release_are_not_dated() -> None:
    heartbeat = (
        "998e3c1a91980203cd03e8919307a46e312f3105919207ce00015f90910501919307a46e312f319192cc80ce00c0ffee"
    )
    envelope = (
        "9f535f1691950407929607a46e312f31a46e322f3305cd012c93cd012c059592a46e312f31a4"
        "6e322f3391a46e312f3191a46e322f3390099608a46e312f31a46e322f3305cd012c05c3cca7"
    )
    assert [decode(bytes.fromhex(each))[0].sent_at for each in (heartbeat, envelope)] == [None, None]


def test_raft_messages_of_the_eighth_release_report_no_apply_delay() -> None:
    lines = map(str.split, GOLDEN.read_text().splitlines())
    [old], [new] = (decode(bytes.fromhex(frame)) for name, frame in lines if name == "RaftMessages")
    assert old == replace(new, apply_delay_ms=0)


def test_a_status_of_the_sixth_to_eighth_release_lacks_the_later_fields() -> None:
    lines = map(str.split, GOLDEN.read_text().splitlines())
    [sixth], [seventh], [eighth], [new] = (
        decode(bytes.fromhex(frame)) for name, frame in lines if name == "StatusReply"
    )
    assert sixth == replace(seventh, trouble_codes=None)
    assert seventh == replace(eighth, confirming=(), guards_peers=None)
    assert eighth == replace(new, lacks=())


def test_a_refusal_of_the_eighth_release_names_no_processes() -> None:
    lines = map(str.split, GOLDEN.read_text().splitlines())
    eighth = bytes.fromhex(next(frame for name, frame in lines if name == "Refusal"))
    assert decode(eighth) == [Refusal("node n9 is not known to this node", runs_twice=False, heard=())]


def test_a_status_of_the_fourth_release_names_no_damaged_tablets() -> None:
    frame = (
        "79fd572591dc0012140c91980705a46e312f3192a46e312f31a46e322f33909192a46e322f33cd012ccd012c29919207"
        "a46e322f33919207a46e312f31010202a5302e332e309192aa6469736b5f7370616365ab6e6561726c792066756c6c91"
        "9407ce00011170ce00100000cd038491a26e31059107919207ce001000009207b374686520656e64206f662061206261"
        "636b757092cb41d65a0bc00000009193a76b765f6b65797381a57368617264a137cb404480000000000092a570617269"
        "73cf000001a3185c5000"
    )
    [status] = decode(bytes.fromhex(frame))
    assert (status.standby[0], status.damaged_tablets) == ("paris", ())


def test_a_status_of_the_fifth_release_names_no_wrong_tablets() -> None:
    frame = (
        "8653b08a91dc0015140c91990705a46e312f3192a46e312f31a46e322f33909192a46e322f33cd012ccd012c299292a4"
        "6e312f31a46e322f3391a46e312f31919207a46e322f33919207a46e312f31010202a5302e332e309192aa6469736b5f"
        "7370616365ab6e6561726c792066756c6c919407ce00011170ce00100000cd038491a26e31059107919207ce00100000"
        "9207b374686520656e64206f662061206261636b757092cb41d65a0bc00000009193a76b765f6b65797381a573686172"
        "64a137cb404480000000000092a57061726973cf000001a3185c5000910795cd0384ccc8cd015e91a26e3191a26e3291"
        "94a86261645f6c696e6b92a26e31a26e32cb404e000000000000cb3ff8000000000000"
    )
    [status] = decode(bytes.fromhex(frame))
    assert (status.damaged_tablets, status.wrong_tablets, status.room_bytes) == ((7,), (), None)


def test_a_read_index_of_the_sixth_release_has_no_gets() -> None:
    [request] = decode(bytes.fromhex("de199bbf9195080b07a46e312f3105"))
    [reply] = decode(bytes.fromhex("0b046e769196090b00ab77726f6e672d726f757465a46e322f3305"))
    assert (request.term, request.queries, reply.term, reply.answers) == (5, (), 5, ())
