from bisect import bisect_right

import pytest

from kvstore.errors import InvalidArgument
from kvstore.rules.access.grants import (
    EVERYTHING,
    RESERVED_PREFIXES,
    Grant,
    Rights,
    parse_grant,
    required_grant,
)


def rights(*texts: str) -> Rights:
    return Rights(parse_grant(text) for text in texts)


@pytest.mark.parametrize(
    ("text", "grant"),
    [
        ("read app/", Grant("read", "app/")),
        ("read", Grant("read")),
        ("write a b", Grant("write", "a b")),
        ("lock jobs", Grant("lock", "jobs")),
        ("cache pages", Grant("cache", "pages")),
        ("limit", Grant("limit")),
        ("admin", Grant("admin")),
    ],
)
def test_a_grant_is_read_and_written(text: str, grant: Grant) -> None:
    assert parse_grant(text) == grant
    assert str(grant) == text


@pytest.mark.parametrize(
    "text", ["", "reed a", "admin a", "cache", "limit x", "Read a", "read a\tb", None, 7]
)
def test_what_is_no_grant_is_refused_by_name(text: object) -> None:
    with pytest.raises(InvalidArgument, match="must be one of 'read PREFIX'") as refusal:
        parse_grant(text, "$.grants[3]")
    assert refusal.value.detail.startswith("$.grants[3]")


def test_reading_and_writing_are_apart_and_end_at_the_prefix() -> None:
    some = rights("read app/", "write app/in/")
    assert some.may_read(b"app/")
    assert some.may_read(b"app/in/x")
    assert not some.may_read(b"app")
    assert not some.may_read(b"apq/")
    assert some.may_write(b"app/in/x")
    assert not some.may_write(b"app/x")


def test_an_empty_prefix_is_all_keys_but_those_that_the_cluster_keeps() -> None:
    some = rights("read", "write")
    assert some.may_read(b"")
    assert some.may_read(b"_mine")
    for reserved in RESERVED_PREFIXES:
        assert not some.may_read(reserved + b"x")
        assert not some.may_write(reserved + b"x")
        assert EVERYTHING.may_read(reserved + b"x")
    assert some.may_read_range(b"", None)
    assert some.hidden(b"", None) == RESERVED_PREFIXES
    assert some.hidden(b"a", None) == ()
    assert some.hidden(b"_limits/a", b"_m") == (b"_limits/", b"_locks/")
    assert EVERYTHING.hidden(b"", None) == ()


@pytest.mark.parametrize(
    ("grant", "readable", "writable", "not_readable"),
    [
        ("lock jobs/", [b"_locks/jobs/1", b"_elections/jobs/1"], [], [b"_locks/jobs", b"jobs/1"]),
        ("cache ns", [b"_cached/ns/1", b"_caches/ns"], [b"_cached/ns/1"], [b"_cached/ns2/1", b"_caches/ns2"]),
        ("cache ns", [b"_cached/~ns/1"], [b"_cached/~ns/1"], [b"_cached/~ns2/1"]),
        ("limit", [b"_limits/a"], [], [b"_locks/a"]),
        ("experiment", [b"_experiments/a"], [], [b"_limits/a"]),
        ("gateway", [b"_gateway/tokens/1"], [b"_gateway/answers/1"], [b"_limits/a"]),
    ],
)
def test_a_feature_has_its_own_keys(
    grant: str, readable: list[bytes], writable: list[bytes], not_readable: list[bytes]
) -> None:
    some = rights(grant)
    for key in readable:
        assert some.may_read(key)
        assert some.may_write(key) == (key in writable)
    for key in not_readable:
        assert not some.may_read(key)


def test_a_range_must_lie_within_one_grant() -> None:
    some = rights("read a", "read b")
    assert some.may_read_range(b"a", b"b")
    assert some.may_read_range(b"a1", b"a2")
    assert not some.may_read_range(b"a", b"b\x00")
    assert not some.may_read_range(b"a", None)
    assert not some.may_read_range(b"", b"b")
    last = Rights([Grant("read", "\U0010ffff")])
    assert not last.may_read_range("\U0010ffff".encode(), None)


def test_a_range_of_kept_keys_needs_their_feature() -> None:
    everything, limits = rights("read"), rights("limit")
    assert not everything.may_read_range(b"_limits/", b"_limits0")
    assert limits.may_read_range(b"_limits/", b"_limits0")
    assert limits.hidden(b"_limits/", b"_limits0") == ()
    assert not limits.may_read_range(b"_limits", b"_limits0")


@pytest.mark.parametrize(
    ("kind", "key", "grant"),
    [
        ("read", b"app/1", "read app/1"),
        ("write", b"", "write"),
        ("read", b"a\nb\xff", "read a\\nb\\xff"),
        ("read", b"_locks/jobs", "lock jobs"),
        ("write", b"_cached/ns/a", "cache ns"),
        ("write", b"_cached/~ns/a", "cache ns"),
        ("write", b"_gateway/tokens/1", "admin"),
        ("write", b"_gateway/answers/1", "gateway"),
        ("read", b"_limits/a", "limit"),
        ("write", b"_limits/a", "admin"),
    ],
)
def test_a_refusal_names_the_grant_that_would_do(kind: str, key: bytes, grant: str) -> None:
    assert required_grant(kind, key) == grant


@pytest.mark.parametrize(
    "texts",
    [[], ["write"], ["write a", "write ab", "write b", "read c"], ["write _", "etcd-write x", "cache c"]],
)
def test_the_bounds_of_writable_keys_agree_with_the_check_of_one_key(texts: list[str]) -> None:
    rights = Rights(map(parse_grant, texts))
    keys = [b"\x00", b"_", b"_a", b"_locks/a", b"_locks0", b"_cached/c/1", b"_cached/d/1", b"_etcd/{etcd}/x1"]
    for key in (*keys, b"_etcd/{etcd}/y", b"a", b"ab", b"a\xff", b"b", b"c", b"\xff\xff"):
        assert bisect_right(rights.write_bounds(), key) % 2 == rights.may_write(key), key


@pytest.mark.parametrize("text", ["read ", "write ", "lock ", "queue ", "etcd-read ", "etcd-write \n"])
def test_an_empty_prefix_is_refused(text: str) -> None:
    with pytest.raises(InvalidArgument, match="empty prefix"):
        parse_grant(text)
