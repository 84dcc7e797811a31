"""The `doctor` check of the path patterns in rate limit policies and gateway tokens."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

from kvstore.errors import InvalidArgument, KvError
from kvstore.gateway.steps.paths import why_unmatchable
from kvstore.gateway.tokens import PREFIX as TOKENS
from kvstore.gateway.tokens import read_token
from kvstore.reserved import LIMITS
from kvstore.rules.documents import check_name
from kvstore.rules.limits.policy import parse_policy
from kvstore.rules.patterns import Pattern
from kvstore.service.diagnosis.checks import OK, WARNING, Finding

if TYPE_CHECKING:
    from kvstore.client import Client

CHECK: Final = "patterns"
NAMED_MAX: Final = 20


def check(client: Client) -> Finding:
    """Reports the stored patterns that can match no path."""
    problems: dict[str, str] = {}
    """Maps each problem to its remedy."""

    def read(kind: str, prefix: str, parse: _Parse) -> list[tuple[str, Pattern]]:
        try:
            return list(_stored(client, prefix, parse))
        except KvError as error:
            found = f"{kind} cannot be read ({error.code})"
            problems[found] = "run doctor again when all shards answer, as a user who may read them"
            return []

    policies, tokens = read("policies", LIMITS.decode(), _of_policy), read("tokens", TOKENS, _of_token)
    unmatchable = [each for each in policies if each[1].problem] + [
        each for each in tokens if why_unmatchable(each[1])
    ]
    if unmatchable:
        step = "fix them: `kvctl limit apply` and `kvctl gateway token import` explain the errors"
        problems[f"cannot match: {_named(unmatchable)}"] = step
    if problems:
        steps = dict.fromkeys(problems.values())
        return Finding(CHECK, WARNING, "; ".join(problems), "; ".join(steps))
    return Finding(CHECK, OK, "all policy and token patterns can match")


_Parse = Callable[[str, bytes], tuple[str, tuple[str, ...]]]
"""Takes a document's name and content, and returns a label for messages and the document's patterns."""


def _stored(client: Client, prefix: str, parse: _Parse) -> Iterator[tuple[str, Pattern]]:
    for item in client.scan(prefix=prefix):
        try:
            owner, texts = parse(item.key.decode(errors="replace").removeprefix(prefix), item.value)
        except (InvalidArgument, ValueError, RecursionError):
            continue  # an invalid document is not in force, so its patterns do not matter
        yield from ((owner, Pattern(each)) for each in texts)


def _of_policy(name: str, value: bytes) -> tuple[str, tuple[str, ...]]:
    return f"policy {check_name(name)}", parse_policy(json.loads(value)).endpoints


def _of_token(_name: str, value: bytes) -> tuple[str, tuple[str, ...]]:
    record = read_token(value).record
    return f"token {record.id}", record.allowed_routes


def _named(patterns: list[tuple[str, Pattern]]) -> str:
    shown = ", ".join(f"{owner} {pattern.text!r}" for owner, pattern in patterns[:NAMED_MAX])
    more = len(patterns) - NAMED_MAX
    return shown if more <= 0 else f"{shown} and {more} more (kvctl limit ls, kvctl gateway token ls)"
