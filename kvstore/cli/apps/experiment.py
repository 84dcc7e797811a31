"""experiment apply, ls, get, rm, eval."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.apps.document_commands import Document, Documents
from kvstore.cli.command import Command, LazyGroup, pass_settings
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings

if TYPE_CHECKING:
    from kvstore.config.yaml_scalars import Schema

_HELP = """Experiments: who gets which variant.

\b
Examples:
  kvctl experiment apply experiments.yaml --dry-run    what would change
  kvctl experiment apply experiments.yaml              in force everywhere within a second
  kvctl experiment eval button ann country=de          what a user gets
"""

experiment = LazyGroup(
    "experiment", help=_HELP, short_help="Experiments and their variants.", no_args_is_help=True
)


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


@experiment.command("apply", cls=Command, is_write=True, short_help="Write the experiments of a YAML file.")
@click.argument("file")
@click.option("--dry-run", is_flag=True, help="Only show what would change.")
@pass_settings
def apply(settings: Settings, file: str, dry_run: bool) -> None:
    """Write the experiments of FILE (- is stdin), which has them by name, and show what changes. Others stay
    as they are.

    \b
    Examples:
      echo 'button: {variants: {old: 50, green: 50}, traffic: 20%}' | kvctl experiment apply - --dry-run
      echo 'button: {variants: {old: 50, green: 50}, traffic: 20%}' | kvctl experiment apply -
    """
    _EXPERIMENTS.apply(settings, file, is_dry=dry_run)


@experiment.command("ls", cls=Command, short_help="List the experiments.")
@pass_settings
def ls(settings: Settings) -> None:
    """List the experiments.

    \b
    Example:
      kvctl experiment ls
    """
    _EXPERIMENTS.ls(settings, ("variants", "traffic", "target"))


@experiment.command("get", cls=Command, short_help="Show an experiment.")
@click.argument("name")
@pass_settings
def get(settings: Settings, name: str) -> None:
    """Show the experiment NAME. Exits 3 if there is none.

    \b
    Example:
      kvctl experiment get button -o json || true
    """
    _EXPERIMENTS.get(settings, name)


@experiment.command("rm", cls=Command, is_write=True, short_help="Delete an experiment.")
@click.argument("name")
@pass_settings
def rm(settings: Settings, name: str) -> None:
    """Delete the experiment NAME. Exits 3 if there is none.

    \b
    Example:
      kvctl experiment rm button || true
    """
    _EXPERIMENTS.rm(settings, name)


@experiment.command("eval", cls=Command, short_help="Show what a user gets.")
@click.argument("name")
@click.argument("user")
@click.argument("attributes", nargs=-1, metavar="[ATTRIBUTE=VALUE]...")
@pass_settings
def evaluate(settings: Settings, name: str, user: str, attributes: tuple[str, ...]) -> None:
    """Show which variant of the experiment NAME the user USER gets. Values are read as JSON where they are
    (7, true), else as text. Exits 3 if there is no such experiment.

    \b
    Example:
      kvctl experiment eval button ann country=de age=31 || true
    """
    from kvstore.experiments.document import parse_definition
    from kvstore.experiments.experiment import Experiment

    if not user:
        raise Failure("USER must not be empty", exit_codes.USAGE)
    told = dict(map(_attribute, attributes))
    with settings.client() as client:
        definition = parse_definition(_EXPERIMENTS.fetch(client, name))
    variant = Experiment(name, definition).assign(user, told)
    output.show(settings.form(), variant._asdict())


def _attribute(given: str) -> tuple[str, Any]:
    import json

    name, is_there, value = given.partition("=")
    if not name or not is_there:
        raise Failure(f"expected ATTRIBUTE=VALUE, got {given!r}", exit_codes.USAGE)
    try:
        # NaN and Infinity are no JSON.
        return name, json.loads(value, parse_constant=str)
    except (ValueError, RecursionError):
        return name, value
