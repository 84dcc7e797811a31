"""The words that nodes store, or read in each other's messages."""

import ast
from pathlib import Path

import pytest

from kvstore import phrases
from kvstore.ports import redis

RELEASED = {
    "DISPUTED": "no majority of the replicas agrees",
    "HOLD_RAN_OUT": "the hold ran out: its worker died or lost the network",
    "WRONG": "its records are not those of a majority",
    "CONTRADICTED": "shard {}: a snapshot has replaced differing values",
    "END_OF_BACKUP": "the end of a backup",
    "TABLET_GONE": "tablet {} is gone",
    "TABLET_TOO_OLD": "tablet is at {}, below the snapshot at {} it came from",
    "ENTRIES_MISSING": "entries {}..{} are missing",
    "TABLET_UNOPENED": "tablet {} does not open: ",
    "INCOMPLETE": "it is incomplete: ",
    "OUTCOME_UNKNOWN": "ERR outcome unknown",
    "PAST_DEADLINE": "before its deadline",
    "PARTLY_FLUSHED": "ERR only databases",
    "QUOTA": "quota",
}


def test_every_phrase_is_as_it_was_released() -> None:
    assert {
        name: words for name, words in vars(phrases).items() if name.isupper() and name[0] != "_"
    } == RELEASED


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        ("ERR outcome unknown: shard 1 did not commit the write before its deadline", "timed_out"),
        ("ERR outcome unknown: the reply is larger than redis.reply_bytes_max", "unknown"),
        ("ERR only databases 0 to 2 were flushed: ERR outcome unknown", "partly_flushed"),
        ("OOM quota 'key_bytes_max' is used up", "quota"),
        ("OOM the disk is nearly full: only commands that free space are accepted", None),
        ("ERR the reply is larger than redis.reply_bytes_max, 9 bytes", "reply_too_large"),
        ("ERR larger than redis.command_bytes_max (redis.reply_bytes_max is not set)", "reply_too_large"),
        ("ERR the key has 9000 bytes, and key_bytes_max is 4096", "too_large"),
        ("ERR syntax error", None),
    ],
)
def test_a_redis_error_has_the_kind_that_matches_first(error: str, kind: str | None) -> None:
    assert phrases.kind_of(error) == kind


@pytest.mark.parametrize(
    ("error", "limit"),
    [
        ("ERR the key has 9000 bytes, and key_bytes_max is 4096", "limits.key_bytes_max"),
        ("ERR the reply is larger than redis.reply_bytes_max, 9 bytes", "redis.reply_bytes_max"),
        ("ERR the command ran past timeouts.request_s, 5 s; nothing was written", "timeouts.request_s"),
        ("ERR the command ran longer than its limit of 1 s", "fixed"),
        ("ERR SORT needs at least 9 bytes, and the limit is 8", "fixed"),
        ("ERR unknown command 'key_bytes_max'", None),
    ],
)
def test_the_limit_is_found_in_a_released_redis_error(error: str, limit: str | None) -> None:
    assert phrases.limit_in(error) == limit


def test_and_in_each_that_the_redis_engine_raises_today() -> None:
    samples = {
        "name": "redis.reply_bytes_max",
        "setting": "write_bytes_max",
        "answer.reason": "the script is over redis.script_ms_max",
    }
    errors = [
        "".join(
            part.value if isinstance(part, ast.Constant) else samples.get(ast.unparse(part.value), "1")
            for part in getattr(call.args[0], "values", call.args)
        )
        for file in Path(redis.__file__).with_name("engine").rglob("*.py")
        for call in ast.walk(ast.parse(file.read_text()))
        if isinstance(call, ast.Call)
        and getattr(call.func, "id", "") == "TooLarge"
        and isinstance(call.args[0], ast.JoinedStr | ast.Constant)
    ]
    assert len(errors) > 10
    assert [each for each in errors if phrases.limit_in(each) is None] == []
