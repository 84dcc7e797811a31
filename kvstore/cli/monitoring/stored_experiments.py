"""The `doctor` check of the stored flags and experiments."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from kvstore.cli.monitoring.stored_patterns import NAMED_MAX
from kvstore.errors import InvalidArgument, KvError
from kvstore.reserved import EXPERIMENTS
from kvstore.rules.documents import check_name
from kvstore.rules.experiments import stored
from kvstore.rules.experiments.experiment import Definition
from kvstore.rules.experiments.validation import likely_mistakes, validate_definition
from kvstore.service.diagnosis.checks import OK, WARNING, Finding

if TYPE_CHECKING:
    from kvstore.client import Client

CHECK: Final = "experiments"


def check(client: Client) -> Finding:
    """Reports the experiments that cannot work as they are written. It also names those whose conditions
    compare with a text like ON or NO. That may be intended, as for a country code, but release 0.2 read the
    same words in a YAML file as true or false."""
    problems: list[str] = []
    with_codes: list[str] = []
    try:
        items = list(client.scan(prefix=EXPERIMENTS))
    except KvError as error:
        step = "run doctor again when all shards answer, as a user who may read them"
        return Finding(CHECK, WARNING, f"experiments cannot be read ({error.code})", step)
    for item in items:
        try:
            name = check_name(item.key.removeprefix(EXPERIMENTS).decode())
            definition = stored.read(json.loads(item.value))
        except (InvalidArgument, ValueError, RecursionError):
            continue  # an invalid document is not in force
        problems += likely_mistakes(definition, f"{name}.")
        with_codes += [name] if _has_code(definition) else []
        try:
            validate_definition(definition, f"{name}.")
        except InvalidArgument as error:
            problems.append(str(error))
    notes = [f"ON and NO are text, not true and false, in {_some(with_codes, ', ')}"] if with_codes else []
    if problems:
        step = "correct them, and run `kvctl experiment apply`"
        return Finding(CHECK, WARNING, "; ".join([_some(problems, "; "), *notes]), step)
    return Finding(CHECK, OK, "; ".join(["all experiments can work as they are written", *notes]))


def _has_code(definition: Definition) -> bool:
    return any(each.wanted in ("ON", "NO", ["ON"], ["NO"]) for rule in definition.rules for each in rule)


def _some(texts: list[str], separator: str) -> str:
    more = len(texts) - NAMED_MAX
    return separator.join(texts[:NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
