"""`kvctl experiment apply`, `ls`, `get`, `rm` and `eval`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.apps.document_commands import Document, Documents
from kvstore.cli.command import LazyGroup, pass_settings
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings

if TYPE_CHECKING:
    from kvstore.config.yaml_scalars import Schema

_HELP = """Manage experiments, which assign a variant to each user.

\b
Examples:
  kvctl experiment apply experiments.yaml --dry-run    show what would change
  kvctl experiment apply experiments.yaml              in force everywhere within a second
  kvctl experiment eval button ann country=de          show a user's variant
"""

experiment = LazyGroup("experiment", help=_HELP, no_args_is_help=True)


def _parse(tree: Any) -> Mapping[str, Document]:
    from kvstore.documents import check_name
    from kvstore.errors import InvalidArgument
    from kvstore.experiments.document import document_of, parse_definition
    from kvstore.experiments.validation import validate_definition

    if not isinstance(tree, Mapping):
        raise InvalidArgument("expected experiments by name")
    definitions = {check_name(name): parse_definition(each, f"{name}.") for name, each in tree.items()}
    for name, definition in definitions.items():
        validate_definition(definition, f"{name}.")
        if tree[name].get("traffic", "") is None:
            output.warn(f"{name}.traffic has no value, so all users take part")
    return {name: document_of(definition) for name, definition in definitions.items()}


def _schema() -> Schema:
    from kvstore.config.yaml_scalars import Expected
    from kvstore.experiments.targeting import ORDERS

    conditions = {"starts_with": Expected.TEXT, **dict.fromkeys(ORDERS, Expected.ORDERED)}
    return {
        "variants": {"*": {"value": Expected.ANY}},
        "target": {"user": {**conditions, "*": Expected.TEXT}, "*": {**conditions, "*": Expected.EQUAL}},
    }


_EXPERIMENTS = Documents("/v1/experiments", "experiment", "experiments", _parse, _schema, ("variants",))
_EXPERIMENTS.add_commands(
    experiment, ("variants", "traffic", "target"), "button: {variants: {old: 50, green: 50}, traffic: 20%}"
)


@experiment.command("eval", short_help="Show a user's variant.")
@click.argument("name")
@click.argument("user")
@click.argument("attributes", nargs=-1, metavar="[ATTRIBUTE=VALUE]...")
@pass_settings
def evaluate(settings: Settings, name: str, user: str, attributes: tuple[str, ...]) -> None:
    """Show which variant of the experiment NAME is assigned to USER. Attribute values that are valid JSON (7,
    true) are read as JSON, others as text. Exits 3 if the experiment does not exist.

    \b
    Example:
      kvctl experiment eval button ann country=de age=31 || true
    """
    from kvstore.experiments.document import parse_definition
    from kvstore.experiments.experiment import Experiment

    if not user:
        raise Failure("USER must not be empty", exit_codes.USAGE)
    by_name = dict(map(_attribute, attributes))
    definition = parse_definition(_EXPERIMENTS.fetch(settings, name))
    variant = Experiment(name, definition).assign(user, by_name)
    settings.show(variant._asdict())


def _attribute(given: str) -> tuple[str, Any]:
    name, is_there, value = given.partition("=")
    if not name or not is_there:
        raise Failure(f"expected ATTRIBUTE=VALUE, got {given!r}", exit_codes.USAGE)
    try:
        # Keep NaN and Infinity as text: they are not valid JSON.
        return name, json.loads(value, parse_constant=str)
    except (ValueError, RecursionError):
        return name, value
