"""The form in which an experiment is stored, which the clients of every release can read.

An old client (feature level 1) cannot read a document with an unknown field, and keeps the previous version
instead. It would never see that a flag was switched off. So an experiment that uses newer fields (level 2) is
stored as an approximation that uses only the old ones. New clients find the real document in the value of an
extra variant, `CARRIER`. That variant has the weight 0, so no user gets it.

Under the approximation, each user gets either the right variant or the one for a switched-off experiment.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from kvstore.documents import field_error
from kvstore.errors import InvalidArgument
from kvstore.experiments.document import document_of, parse_definition
from kvstore.experiments.experiment import Definition, Weighted
from kvstore.experiments.targeting import VERSIONS, Condition
from kvstore.experiments.validation import validate_definition

CARRIER: Final = "$kvstore.definition"


def normalize(document: Any) -> dict[str, Any]:
    """Validates a new document and returns the form to store. The stored form is accepted too, because
    `kvctl import` sends it. Raises: InvalidArgument."""
    written = as_written(document)
    definition = parse_definition(written)
    validate_definition(definition)
    stored = _stored_form(definition)
    is_edited = written is not document and stored != document
    if is_edited or any(each.name == CARRIER for each in definition.variants):
        raise field_error(
            f"variants.{CARRIER}", ": this name is reserved: send the experiment as GET shows it"
        )
    return stored


def as_written(stored: Any) -> Any:
    """Return the real document from the `CARRIER` variant, or `stored` itself if it has no such variant."""
    match stored:
        case {"variants": Mapping() as variants} if isinstance(variants.get(CARRIER), Mapping):
            return variants[CARRIER].get("value", stored)
    return stored


def levels_needed(stored: Any) -> dict[str, int]:
    """The feature level of each part of a stored document that needs more than level 1."""
    return {} if as_written(stored) is stored else dict.fromkeys(_new_parts(read(stored)), 2)


def read(stored: Any) -> Definition:
    """Parse a stored experiment. Raises: InvalidArgument."""
    return parse_definition(as_written(stored))


def _new_parts(definition: Definition) -> list[str]:
    is_used = {
        "enabled": definition.enabled is not None,
        "force": bool(definition.force),
        "target[1]": bool(definition.alternatives),
    }
    operators = [each.operator for rule in definition.rules for each in rule if each.operator in VERSIONS]
    return [part for part in is_used if is_used[part]] + operators


def _stored_form(definition: Definition) -> dict[str, Any]:
    document = document_of(definition)
    if not _new_parts(definition):
        return document
    carrier = Weighted(CARRIER, 0, document)
    if (near := _approximation(definition)) is not None:
        stored = document_of(near._replace(variants=(*near.variants, carrier)))
        try:
            parse_definition(stored)
        except InvalidArgument:
            pass  # The carrier or the forced users exceed a bound, so no client could read it.
        else:
            return stored
    return document_of(Definition((definition.off_variant._replace(weight=1), carrier), traffic=0))


def _approximation(definition: Definition) -> Definition | None:
    """Approximate the definition for old clients. Keep only the first rule that compares no versions. Exclude
    forced users whom the split could give another variant. Return None if old clients must treat the
    experiment as off."""
    rule = next((rule for rule in definition.rules if not any(c.operator in VERSIONS for c in rule)), None)
    if definition.enabled is False or rule is None:
        return None
    sole = definition.sole_variant
    forced = [user for name, users in definition.force if sole is None or name != sole.name for user in users]
    # Excluded users get the first variant. That is safe only if it is the variant for "off".
    if (forced or definition.alternatives) and definition.off_variant is not definition.variants[0]:
        return None
    if forced:
        excluded = [user for each in rule if each[:2] == ("user", "not_in") for user in each.wanted]
        # This condition comes last, so in the document it replaces the rule's own `not_in`.
        rule = (*rule, Condition("user", "not_in", excluded + forced))
    return Definition(definition.variants, definition.traffic, rule, definition.hash)
