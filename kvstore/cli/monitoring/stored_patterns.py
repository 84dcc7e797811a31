"""The `doctor` check of the path patterns in rate limit policies and gateway tokens."""

import json
from contextlib import suppress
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
    from kvstore.client import Client, Item

CHECK: Final = "patterns"
NAMED_MAX: Final = 20


def check(client: Client) -> Finding:
    """Reports the stored patterns that can match no path."""
    problems: dict[str, str] = {}
    """Maps each problem to its remedy."""
    unmatchable: list[tuple[str, Pattern]] = []
    for kind, prefix, find in (("policies", LIMITS.decode(), _in_policy), ("tokens", TOKENS, _in_token)):
        try:
            for item in client.scan(prefix=prefix):
                # An invalid document is not in force, so its patterns do not matter.
                with suppress(InvalidArgument, ValueError, RecursionError):
                    unmatchable += find(item)
        except KvError as error:
            found = f"{kind} cannot be read ({error.code})"
            problems[found] = "run doctor again when all shards answer, as a user who may read them"
    if unmatchable:
        step = "fix them: `kvctl limit apply` and `kvctl gateway token import` explain the errors"
        problems[f"cannot match: {_named(unmatchable)}"] = step
    if problems:
        steps = dict.fromkeys(problems.values())
        return Finding(CHECK, WARNING, "; ".join(problems), "; ".join(steps))
    return Finding(CHECK, OK, "all policy and token patterns can match")


def _in_policy(item: Item) -> list[tuple[str, Pattern]]:
    name = check_name(item.key.removeprefix(LIMITS).decode(errors="replace"))
    patterns = map(Pattern, parse_policy(json.loads(item.value)).endpoints)
    return [(f"policy {name}", each) for each in patterns if each.problem]


def _in_token(item: Item) -> list[tuple[str, Pattern]]:
    record = read_token(item.value).record
    patterns = map(Pattern, record.allowed_routes)
    return [(f"token {record.id}", each) for each in patterns if why_unmatchable(each)]


def _named(patterns: list[tuple[str, Pattern]]) -> str:
    shown = ", ".join(f"{owner} {pattern.text!r}" for owner, pattern in patterns[:NAMED_MAX])
    more = len(patterns) - NAMED_MAX
    return shown if more <= 0 else f"{shown} and {more} more (kvctl limit ls, kvctl gateway token ls)"
