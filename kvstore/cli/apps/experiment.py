"""`kvctl experiment apply`, `ls`, `get`, `rm`, `on`, `off` and `eval`."""

import json
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.apps.document_commands import Document, Documents
from kvstore.cli.arguments import AfterDashes, as_typed
from kvstore.cli.command import LazyGroup
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings

if TYPE_CHECKING:
    from kvstore.base.config.yaml_scalars import Schema

_HELP = """Manage flags and experiments, which assign a variant to each user.

\b
Examples:
  kvctl experiment apply experiments.yaml --dry-run    show what would change
  kvctl experiment apply experiments.yaml              in force everywhere within a second
  kvctl experiment eval button ann country=de          show a user's variant
  kvctl experiment off button                          switch it off for all users
"""

experiment = LazyGroup("experiment", help=_HELP, no_args_is_help=True)


def _parse(tree: Any) -> Mapping[str, Document]:
    from kvstore.errors import InvalidArgument
    from kvstore.rules.documents import check_name
    from kvstore.rules.experiments.document import document_of, parse_definition
    from kvstore.rules.experiments.validation import likely_mistakes

    if not isinstance(tree, Mapping):
        raise InvalidArgument("expected experiments by name")
    definitions = {check_name(name): parse_definition(each, f"{name}.") for name, each in tree.items()}
    for name, definition in definitions.items():
        for mistake in likely_mistakes(definition, f"{name}."):
            output.warn(mistake)
    return {name: document_of(definition) for name, definition in definitions.items()}


def _check_new(name: str, document: Document) -> None:
    from kvstore.rules.experiments.document import parse_definition
    from kvstore.rules.experiments.validation import validate_definition

    validate_definition(parse_definition(document), f"{name}.", is_by_hand=True)


def _schema() -> Schema:
    from kvstore.base.config.yaml_scalars import Checked, Expected
    from kvstore.rules.experiments.targeting import AFFIXES, OPERATORS, ORDERS, VERSIONS
    from kvstore.rules.experiments.validation import mistake_in

    def conditions(otherwise: Expected) -> Schema:
        kinds = dict.fromkeys((*AFFIXES, *VERSIONS), Expected.TEXT) | dict.fromkeys(ORDERS, Expected.ORDERED)
        return {each: Checked(kinds.get(each, otherwise), partial(mistake_in, each)) for each in OPERATORS}

    return {
        "variants": {"*": {"value": Expected.ANY}},
        "force": {"*": Expected.TEXT},
        "target": {"user": conditions(Expected.TEXT), "*": conditions(Expected.ANY)},
    }


def kept_off(name: str, stored: Document, wanted: Document) -> Document:
    """A deployment that applies its file again must not undo `kvctl experiment off`."""
    if stored.get("enabled") is not False or wanted.get("enabled") is False:
        return wanted
    output.warn(f"{name} is switched off, and stays off until you run: kvctl experiment on {name}")
    return {**wanted, "enabled": False}


_EXPERIMENTS = Documents(
    "/v1/experiments",
    "experiment",
    "experiments",
    _parse,
    _schema,
    ("variants",),
    _check_new,
    ("force",),
    kept_off,
)
_EXPERIMENTS.add_commands(
    experiment,
    ("enabled", "variants", "traffic", "target", "force"),
    "button: {variants: {old: 50, green: 50}, traffic: 20%}",
    apply="One that is switched off stays off until `kvctl experiment on`.",
)


@experiment.command(is_write=True, short_help="Switch a flag or an experiment off.")
@click.argument("name")
def off(settings: Settings, name: str) -> None:
    """Switch the flag or experiment NAME off for all users, and keep its other fields. It stays off until
    `kvctl experiment on`, whatever `apply` gets. Exits 3 if it does not exist.

    \b
    Example:
      kvctl experiment off button || true
    """
    _switch(settings, name, enabled=False)


@experiment.command(is_write=True, short_help="Switch a flag or an experiment on.")
@click.argument("name")
def on(settings: Settings, name: str) -> None:
    """Switch the flag or experiment NAME on. Users get the variants that they had before it was switched off.
    Exits 3 if it does not exist.

    \b
    Example:
      kvctl experiment on button || true
    """
    _switch(settings, name, enabled=True)


def _switch(settings: Settings, name: str, *, enabled: bool) -> None:
    def switched(document: Document | None) -> Document:
        if document is None:
            raise _EXPERIMENTS.not_found(name)
        return document if document.get("enabled", True) == enabled else {**document, "enabled": enabled}

    _EXPERIMENTS.update(settings, name, switched)
    settings.hint(f"{name} is {'on' if enabled else 'off'}")


@experiment.command("eval", short_help="Show a user's variant.")
@click.argument("name")
@click.argument("user", required=False, type=as_typed)
@click.argument("attributes", nargs=-1, metavar="[ATTRIBUTE=VALUE]...")
@click.option("--no-user", is_flag=True, help="Evaluate without a user: all words after NAME are attributes.")
def evaluate(
    settings: Settings, name: str, user: str | None, attributes: tuple[str, ...], no_user: bool
) -> None:
    """Show which variant of the experiment NAME is assigned to USER. Attribute values that are valid JSON (7,
    true) are read as JSON, others and versions as text. Exits 3 if the experiment does not exist.

    \b
    Example:
      kvctl experiment eval button ann country=de age=31 || true
    """
    from kvstore.rules.experiments.document import parse_definition
    from kvstore.rules.experiments.experiment import Experiment
    from kvstore.rules.experiments.targeting import VERSIONS

    if no_user and user is not None:
        attributes = (user, *attributes)
        user = None
    if user == "":
        raise Failure("USER must not be empty", exit_codes.USAGE)
    texts = dict(map(_attribute, attributes))
    definition = parse_definition(_EXPERIMENTS.fetch(settings, name))
    conditions = [each for rule in definition.rules for each in rule]
    is_like_attribute = any((user or "").startswith(f"{each.attribute}=") for each in conditions)
    if is_like_attribute and not isinstance(user, AfterDashes):
        step = "give --no-user if it is an attribute, or put -- before it if it is the user"
        raise Failure(f"{user!r} looks like an attribute, but stands for USER", exit_codes.USAGE, step)
    versions = {each.attribute for each in conditions if each.operator in VERSIONS}
    by_name = {each: text.strip('"') if each in versions else _value(text) for each, text in texts.items()}
    variant = Experiment(name, definition).assign(user, by_name)
    settings.show(variant._asdict())


def _attribute(given: str) -> tuple[str, str]:
    name, is_there, value = given.partition("=")
    if not name or not is_there:
        raise Failure(f"expected ATTRIBUTE=VALUE, got {given!r}", exit_codes.USAGE)
    return name, value


def _value(text: str) -> Any:
    try:
        # Keep NaN and Infinity as text: they are not valid JSON.
        return json.loads(text, parse_constant=str)
    except ValueError, RecursionError:
        return text
