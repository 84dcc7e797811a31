"""Parses the document of an experiment:

    variants: {old: 50, green: {weight: 50, value: "#0a0"}}
    traffic: 20%
    target: {country: {in: [de, at]}, age: {ge: 18}}

or of a plain flag, which has `enabled` and no variants:

    enabled: true
    target: [{plan: {eq: pro}}, {app: {version_ge: "2.10"}, traffic: 5%}]
    force: {on: [ann]}

Errors are `InvalidArgument`s that name the field (see `kvstore.rules.documents`).
"""

import math
from collections.abc import Mapping
from itertools import zip_longest
from typing import Any, Final

from kvstore.rules.documents import check_fields, field_error, refuse, share_of, shown
from kvstore.rules.experiments.buckets import BUCKETS, HASHES
from kvstore.rules.experiments.experiment import PLAIN_FLAG, Definition, Weighted
from kvstore.rules.experiments.targeting import OPERATORS, ORDERS, VERSIONS, Condition, Rule
from kvstore.rules.experiments.versions import version_of

VARIANTS_MAX: Final = 100
WEIGHT_MAX: Final = 1_000_000
CONDITIONS_MAX: Final = 100
"""The most conditions in all rules together."""
VALUES_MAX: Final = 10_000
"""The most values in the list of one `in` or `not_in` condition, and the most forced users."""
NAME_CHARS_MAX: Final = 128


def parse_definition(document: Any, at: str = "") -> Definition:
    """Parse an experiment. This accepts every document that any release has stored, so a new document must
    also pass `validate_definition`. `at` is put before field names in errors."""
    given = _mapping(document, at.rstrip(".") or "the experiment", "fields like variants")
    check_fields(given, at, ("variants", "traffic", "target", "hash", "enabled", "force"))
    scheme = given.get("hash", "fnv1a")
    if not isinstance(scheme, str) or scheme not in HASHES:
        refuse(f"{at}hash", f"one of {', '.join(HASHES)}", scheme)
    enabled = given.get("enabled")
    if "enabled" in given and not isinstance(enabled, bool):
        refuse(f"{at}enabled", "true or false", enabled)
    is_plain = enabled is not None and "variants" not in given
    variants = PLAIN_FLAG if is_plain else _variants(given.get("variants"), f"{at}variants")
    traffic = _traffic(given.get("traffic"), f"{at}traffic")
    rules, shares = zip(*_rules(given.get("target"), f"{at}target"), strict=True)
    rule_traffic = shares if any(each is not None for each in shares) else ()
    force = _force(given.get("force"), f"{at}force", variants)
    return Definition(variants, traffic, rules[0], scheme, rules[1:], force, enabled, rule_traffic)


def document_of(definition: Definition) -> dict[str, Any]:
    """The definition as it is shown. `parse_definition` reads it back."""
    document: dict[str, Any] = {} if definition.enabled is None else {"enabled": definition.enabled}
    if definition.enabled is None or definition.variants is not PLAIN_FLAG:
        document["variants"] = {
            name: weight if value == name else {"weight": weight, "value": value}
            for name, weight, value in definition.variants
        }
    document["traffic"] = _percent(definition.traffic)
    if definition.target or definition.rule_traffic:
        rules = [
            {**by_attribute(rule), **({} if traffic is None else {"traffic": _percent(traffic)})}
            for rule, traffic in zip_longest(definition.rules, definition.rule_traffic)
        ]
        document["target"] = rules if definition.alternatives else rules[0]
    if definition.force:
        document["force"] = {name: list(users) for name, users in definition.force}
    return document | {"hash": definition.hash}


def by_attribute(rule: Rule) -> dict[str, dict[str, Any]]:
    conditions: dict[str, dict[str, Any]] = {}
    for attribute, operator, wanted in rule:
        conditions.setdefault(attribute, {})[operator] = wanted
    return conditions


def _percent(buckets: int) -> str:
    return f"{buckets * 100 / BUCKETS:g}%"


def _variants(given: Any, at: str) -> tuple[Weighted, ...]:
    variants = []
    for name, written in _mapping(given, at, "names with weights, like {old: 50, new: 50}").items():
        _check_name(name, at)
        weight, value = written, name
        if isinstance(written, Mapping):
            check_fields(written, f"{at}.{name}.", ("weight", "value"))
            weight, value = written.get("weight"), written.get("value", name)
        if isinstance(weight, float) and weight.is_integer():
            weight = int(weight)
        if isinstance(weight, bool) or not isinstance(weight, int) or not 0 <= weight <= WEIGHT_MAX:
            refuse(f"{at}.{name}", f"a weight: a whole number from 0 to {WEIGHT_MAX}", weight)
        variants.append(Weighted(name, weight, value))
    if not any(each.weight for each in variants) or len(variants) > VARIANTS_MAX:
        refuse(at, f"1 to {VARIANTS_MAX} variants, one with a weight above 0", given)
    return tuple(variants)


def _traffic(given: Any, at: str) -> int:
    if given is None:
        return BUCKETS
    buckets = share_of(given) * BUCKETS
    if not 0 <= buckets <= BUCKETS or abs(buckets - round(buckets)) > 1e-6:
        refuse(at, 'a share like "20%" or 0.2, in steps of 0.01%', given)
    return round(buckets)


def _force(given: Any, at: str, variants: tuple[Weighted, ...]) -> tuple[tuple[str, tuple[str, ...]], ...]:
    if given is None or given == {}:
        return ()
    names = tuple(each.name for each in variants)
    force, variant_of = [], dict[str, str]()
    for name, written in _mapping(given, at, "variants with their users, like {new: [ann, bob]}").items():
        _check_name(name, at)
        if name not in names:
            raise field_error(f"{at}.{name}", f": no such variant: there are {shown(names)}")
        if not isinstance(written, list | tuple) or len(written) + len(variant_of) > VALUES_MAX:
            refuse(f"{at}.{name}", f"a list of users, at most {VALUES_MAX} for all variants", written)
        users = tuple(map(_user, written))
        for user in users:
            if not isinstance(user, str) or not user:
                refuse(f"{at}.{name}", "a list of users, each as text that is not empty", user)
            if variant_of.setdefault(user, name) != name:
                raise field_error(f"{at}.{name}", f": {shown(user)} already gets {shown(variant_of[user])}")
        force.append((name, users))
    return tuple(force)


def _rules(given: Any, at: str) -> list[tuple[Rule, int | None]]:
    """Each rule with its own traffic, if it has one."""
    if given is None:
        return [((), None)]
    if not isinstance(given, list | tuple) or not any(isinstance(each, Mapping) for each in given):
        return [_rule(given, at)]
    rules, count = [], 0
    for number, each in enumerate(given):
        rules.append(_rule(each, f"{at}[{number}]"))
        count += len(rules[-1][0]) or 1
        if count > CONDITIONS_MAX:
            refuse(at, f"at most {CONDITIONS_MAX} conditions in all rules together", given)
    return rules


def _rule(given: Any, at: str) -> tuple[Rule, int | None]:
    found, traffic = [], None
    for attribute, conditions in _mapping(given, at, "attributes with conditions").items():
        _check_name(attribute, at)
        where = f"{at}.{attribute}"
        # `traffic` with a plain value is the rule's share of users. With conditions it is an ordinary
        # attribute.
        if attribute == "traffic" and isinstance(conditions, str | int | float):
            traffic = _traffic(conditions, where)
            continue
        for operator, written in _mapping(conditions, where, "conditions, like {in: [de, at]}").items():
            check_fields({operator: written}, f"{where}.", tuple(OPERATORS))
            wanted = _wanted(operator, written, f"{where}.{operator}")
            if attribute == "user" and operator not in ORDERS:
                wanted = [_user(each) for each in wanted] if isinstance(wanted, list) else _user(wanted)
            found.append(Condition(attribute, operator, wanted))
        if len(found) > CONDITIONS_MAX:
            refuse(at, f"at most {CONDITIONS_MAX} conditions", found)
    return tuple(found), traffic


def _user(given: Any) -> Any:
    """Convert an integer to text, because users are always text: 101 means the user "101"."""
    return str(given) if type(given) is int else given


def _wanted(operator: str, given: Any, at: str) -> Any:
    match operator:
        case "in" | "not_in":
            is_list = isinstance(given, list | tuple) and 0 < len(given) <= VALUES_MAX
            if not is_list or not all(_is_plain(each) for each in given):
                refuse(at, f"a list of 1 to {VALUES_MAX} texts or numbers", given)
            if len({isinstance(each, bool) for each in given}) > 1:
                refuse(at, 'values of one kind (YAML reads no and on as false and true: write "no")', given)
            return list(given)
        case "starts_with" | "ends_with":
            is_possible, expected = isinstance(given, str), "text"
        case "lt" | "le" | "gt" | "ge":
            is_possible, expected = _is_plain(given) and not isinstance(given, bool), "text or a number"
        case _ if operator in VERSIONS:
            is_possible, expected = version_of(given) is not None, 'a version as text, like "2.10.1"'
        case _:
            is_possible, expected = _is_plain(given), "text, a number, true or false"
    return given if is_possible else refuse(at, expected, given)


def _is_plain(value: Any) -> bool:
    return isinstance(value, str | int) or (isinstance(value, float) and math.isfinite(value))


def _mapping(given: Any, at: str, expected: str) -> Mapping[Any, Any]:
    return given if isinstance(given, Mapping) and given else refuse(at, expected, given)


def _check_name(name: Any, at: str) -> None:
    if not isinstance(name, str) or not 0 < len(name) <= NAME_CHARS_MAX:
        hint = "in YAML write true, false and null in quotes"
        refuse(at, f"names of 1 to {NAME_CHARS_MAX} characters ({hint})", name)
