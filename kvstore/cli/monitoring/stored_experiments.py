"""The `doctor` check of the stored flags and experiments."""

import json
from typing import TYPE_CHECKING, Final

from kvstore.cli.monitoring.stored_patterns import NAMED_MAX
from kvstore.errors import InvalidArgument, KvError
from kvstore.reserved import EXPERIMENTS
from kvstore.rules.documents import check_name
from kvstore.rules.experiments import stored
from kvstore.rules.experiments.validation import likely_mistakes, validate_definition
from kvstore.service.diagnosis.checks import OK, WARNING, Finding

if TYPE_CHECKING:
    from kvstore.client import Client

CHECK: Final = "experiments"


def check(client: Client) -> Finding:
    """Reports the experiments that cannot work as they are written."""
    problems: list[str] = []
    try:
        items = list(client.scan(prefix=EXPERIMENTS))
    except KvError as error:
        step = "run doctor again when all shards answer, as a user who may read them"
        return Finding(CHECK, WARNING, f"experiments cannot be read ({error.code})", step)
    for item in items:
        try:
            name = check_name(item.key.removeprefix(EXPERIMENTS).decode())
            definition = stored.read(json.loads(item.value))
        except InvalidArgument, ValueError, RecursionError:
            continue  # an invalid document is not in force
        problems += likely_mistakes(definition, f"{name}.")
        try:
            validate_definition(definition, f"{name}.", is_by_hand=True)
        except InvalidArgument as error:
            problems.append(str(error))
    if not problems:
        return Finding(CHECK, OK, "all experiments can work as they are written")
    more = len(problems) - NAMED_MAX
    found = "; ".join(problems[:NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
    return Finding(CHECK, WARNING, found, "correct them, and run `kvctl experiment apply`")
