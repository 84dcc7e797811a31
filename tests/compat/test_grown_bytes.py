"""Golden bytes of the messages and records with all their optional fields."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from kvstore.node.boot.identity import decode_identity, encode_identity
from kvstore.node.meta import cluster_map
from kvstore.wire.cache_messages import CachedFill, CachedLookup, CacheRequest
from kvstore.wire.peer import ForwardCached, decode, encode
from tests.compat.peer_samples import GROWN, IDENTITY, PROPOSAL

GOLDEN = Path(__file__).with_name("grown_frames.txt")
WITH_MIN_LEVEL = replace(
    IDENTITY, version=2, accepted=replace(PROPOSAL, level=1), founded={"shards": "8"}, election_ms=1000
)


def current() -> dict[str, str]:
    frames = {type(sample).__name__: encode([sample]).hex() for sample in GROWN}
    return frames | {"Identity": encode_identity(WITH_MIN_LEVEL).hex()}


def golden() -> dict[str, str]:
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


def test_an_identity_without_the_field_does_not_put_zones_first() -> None:
    identity = (
        "4b5649448fc9c9e09a02a464656d6fa26e31c410000102030405060708090a0b0c0d0e0f029202c4106e6e6e6e6e6e6e"
        "6e6e6e6e6e6e6e6e6e969202c4106e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6ec410000102030405060708090a0b0c0d0e0f"
        "c4046861736891920792a46e312f31a46e322f339292a26e31c410000102030405060708090a0b0c0d0e0f92a26e32c4"
        "10000102030405060708090a0b0c0d0e0f019194a26e3104ad31302e302e302e313a37353031ad31302e302e302e313a"
        "3734303181a6736861726473a138cd03e8"
    )
    assert decode_identity(bytes.fromhex(identity), "identity") == WITH_MIN_LEVEL


def test_an_identity_and_a_boot_state_of_release_0_9_have_no_first_administrator() -> None:
    identity = (
        "4b564944056774f49a02a464656d6fa26e31c410000102030405060708090a0b0c0d0e0f029202c4106e6e6e6e6e6e6e"
        "6e6e6e6e6e6e6e6e6e979202c4106e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6ec410000102030405060708090a0b0c0d0e0f"
        "c4046861736891920792a46e312f31a46e322f339292a26e31c410000102030405060708090a0b0c0d0e0f92a26e32c4"
        "10000102030405060708090a0b0c0d0e0f01c29194a26e3104ad31302e302e302e313a37353031ad31302e302e302e31"
        "3a3734303181a6736861726473a138cd03e8"
    )
    state = (
        "00d227a691990ca26e31c410000102030405060708090a0b0c0d0e0f0181a6736861726473a231369202c4106e6e6e6e"
        "6e6e6e6e6e6e6e6e6e6e6e6e979202c4106e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6ec410000102030405060708090a0b0c"
        "0d0e0fc4046861736891920792a46e312f31a46e322f339292a26e31c410000102030405060708090a0b0c0d0e0f92a2"
        "6e32c410000102030405060708090a0b0c0d0e0f01c3c202"
    )
    assert decode_identity(bytes.fromhex(identity), "identity") == WITH_MIN_LEVEL
    assert decode(bytes.fromhex(state)) == [each for each in GROWN if type(each).__name__ == "BootState"]


@pytest.mark.parametrize(("zones_first", "more"), [(False, b""), (True, b',"zones_first":true')])
def test_the_settings_name_zones_first_only_if_it_is_on(zones_first: bool, more: bytes) -> None:
    settings = cluster_map.ClusterSettings(3, 64, zones_first)
    stored = b'{"replication":3,"virtual_nodes":64%s}' % more
    assert (cluster_map.encode(settings), cluster_map.decode_settings(stored)) == (stored, settings)
