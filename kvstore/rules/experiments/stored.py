"""The form in which an experiment is stored, which the clients of every release can read.

A client cannot read a document with an unknown field, and keeps the previous version instead. It would never
see that a flag was switched off. So an experiment that uses newer fields is stored as an approximation that
uses only those of feature level 1. It has an extra variant for each higher level (`CARRIERS`), whose value is
the document for clients of that level. These variants have the weight 0, so no user gets them.

Under an approximation, each user gets either the right variant or the one for a switched-off experiment.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import zip_longest
from typing import Any, Final

from kvstore.errors import InvalidArgument
from kvstore.rules.documents import field_error
from kvstore.rules.experiments.document import document_of, parse_definition
from kvstore.rules.experiments.experiment import Definition, Weighted
from kvstore.rules.experiments.targeting import VERSIONS, Condition
from kvstore.rules.experiments.validation import validate_definition

CARRIER: Final = "$kvstore.definition"
CARRIERS: Final = {3: f"{CARRIER}.3", 2: CARRIER}
"""The names of the extra variants by feature level, from the highest."""


def normalize(document: Any) -> dict[str, Any]:
    """Validates a new document and returns the form to store. The stored form is accepted too, because
    `kvctl import` sends it. Raises: InvalidArgument."""
    written = as_written(document)
    definition = parse_definition(written)
    validate_definition(definition)
    stored = _stored_form(definition)
    is_edited = written is not document and stored != document
    reserved = [each.name for each in definition.variants if each.name in CARRIERS.values()]
    if is_edited or reserved:
        name = reserved[0] if reserved else CARRIER
        raise field_error(f"variants.{name}", ": this name is reserved: send the experiment as GET shows it")
    return stored


def as_written(stored: Any) -> Any:
    """Return the real document, which is in the extra variant of the highest level, or `stored` itself if
    there is none."""
    match stored:
        case {"variants": Mapping() as variants}:
            for name in CARRIERS.values():
                if isinstance(variants.get(name), Mapping):
                    return variants[name].get("value", stored)
    return stored


def levels_needed(stored: Any) -> dict[str, int]:
    """The feature level of each part of a stored document that needs more than level 1."""
    return {} if as_written(stored) is stored else _new_parts(read(stored))


def read(stored: Any) -> Definition:
    """Parse a stored experiment. Raises: InvalidArgument."""
    return parse_definition(as_written(stored))


def _new_parts(definition: Definition) -> dict[str, int]:
    operators = [each.operator for rule in definition.rules for each in rule]
    parts = [
        ("target.traffic", 3, bool(definition.rule_traffic)),
        ("ends_with", 3, "ends_with" in operators),
        ("enabled", 2, definition.enabled is not None),
        ("force", 2, bool(definition.force)),
        ("target[1]", 2, bool(definition.alternatives)),
        *((each, 2, each in VERSIONS) for each in operators),
    ]
    return {part: level for part, level, is_used in parts if is_used}


def _stored_form(definition: Definition) -> dict[str, Any]:
    carriers = []
    if 3 in _new_parts(definition).values():
        carriers.append(Weighted(CARRIERS[3], 0, document_of(definition)))
        definition = _for_level_2(definition)
    if _new_parts(definition):
        carriers.append(Weighted(CARRIERS[2], 0, document_of(definition)))
    if not carriers:
        return document_of(definition)
    if (near := _for_level_1(definition)) is not None:
        stored = document_of(near._replace(variants=(*near.variants, *carriers)))
        try:
            parse_definition(stored)
        except InvalidArgument:
            # The extra variants or the forced users make the document too large for any client to read.
            pass
        else:
            return stored
    return document_of(Definition((definition.off_variant._replace(weight=1), *carriers), traffic=0))


def _for_level_2(definition: Definition) -> Definition:
    """Approximate the definition for clients that know neither the operator `ends_with` nor rules with their
    own share of traffic. Rules that use `ends_with` are dropped. The first share above 0 among the remaining
    rules becomes the traffic of the whole experiment, and rules with a smaller share are dropped too."""
    known = [
        (rule, definition.traffic if own is None else own)
        for rule, own in zip_longest(definition.rules, definition.rule_traffic)
        if all(each.operator != "ends_with" for each in rule)
    ]
    traffic = next((share for _, share in known if share), 0)
    rules = [rule for rule, share in known if share >= traffic]
    near = definition._replace(traffic=traffic, target=(), alternatives=(), rule_traffic=())
    # Users whom the approximation leaves out get the first variant. That is safe only if the first variant is
    # the one for "off". Otherwise, switch the experiment off for these clients.
    if definition.off_variant is not definition.variants[0]:
        return near._replace(enabled=False)
    return near._replace(target=rules[0], alternatives=tuple(rules[1:])) if rules and all(rules) else near


def _for_level_1(definition: Definition) -> Definition | None:
    """Approximate a definition of feature level 2 for the clients of level 1. Only the first rule that
    compares no version numbers is kept. These clients cannot force a user into a variant, so forced users are
    excluded if hashing might give them a different variant. Return None if these clients must treat the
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
