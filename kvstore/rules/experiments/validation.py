"""Finds experiments that parse but cannot work as intended, like a variant that no user can get.

Such a definition is rejected when it is written. An experiment that is already stored keeps running, so that
its users keep their variants. It can always be switched off, so it is checked only while it is on.
"""

import re
from calendar import monthrange
from collections.abc import Iterator, Sequence
from typing import Any, Final

from kvstore.rules.documents import field_error, refuse, shown
from kvstore.rules.experiments.buckets import BUCKETS
from kvstore.rules.experiments.document import by_attribute
from kvstore.rules.experiments.experiment import Definition
from kvstore.rules.experiments.targeting import (
    AFFIXES,
    DAY_S,
    OPERATORS,
    ORDERS,
    VERSIONS,
    Rule,
    seconds_spelt_by,
)

_PERCENT: Final = BUCKETS // 100
_LIKE_A_NUMBER: Final = re.compile(r"[-+]?[$€£]? ?\d[\d,.' ]*([eE][-+]?\d+| ?[%kKM€])?")
_LIKE_A_DATE: Final = re.compile(
    r"(?!\d{4}-\d\d-\d\d)"
    r"(\d\d?[-./ ](\d\d?|[A-Za-z]{3,9})[-./ ]\d{4}|[A-Za-z]{3,9} \d\d?(st|nd|rd|th)?,? \d{4}"
    r"|\d\d?/\d\d?/\d\d|\d\d?-(?i:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)-\d\d"
    r"|(19|20)\d\d[-\u2010-\u2015\u2212]\d\d?[-\u2010-\u2015\u2212]\d\d?"
    r"|(19|20)\d\d[-./ ](\d\d?|[A-Za-z]{3,9})[-./ ]\d\d?)"
    r"(,?[T ]\d\d?:\d\d.*)?"
)
"""A date, perhaps with a time, in another spelling than 2027-01-31."""
_ISO_DATE: Final = re.compile(r"((?:19|20)\d\d)-(\d\d)-(\d\d)(?:[T ]\d\d:\d\d.*)?")
_LIKE_A_VERSION: Final = re.compile(r"\d{4}\.\d+\.\d+")
_CODE: Final = re.compile(r"0[0-9]+")
_VERSION: Final = re.compile(r"[0-9]+\.[0-9]+.*")
_CURLY_QUOTES: Final = tuple("\u2018\u201a\u201c\u201d\u201e\u00ab\u00bb")
_EQUALITIES: Final = ("eq", "ne", "in", "not_in")


def validate_definition(definition: Definition, at: str = "", *, is_by_hand: bool = False) -> None:
    """Raise InvalidArgument if the experiment is on and cannot work. `at` is put before field names in
    errors. With `is_by_hand`, the slips of YAML are refused too."""
    if definition.enabled is False:
        return
    if {each.name: each.value for each in definition.variants} == {"on": "on", "off": "off"}:
        raise field_error(
            f"{at}variants",
            ': the values would be the texts "on" and "off", so the flag would be enabled for no user. Write '
            "{enabled: true, traffic: 50%}, or give each variant a value, like on: {weight: 50, value: true}",
        )
    for traffic in definition.by_traffic():
        is_own = traffic in definition.rule_traffic
        owner = f"{_place_of(definition, definition.rule_traffic.index(traffic))}." if is_own else ""
        _check_shares(definition._replace(traffic=traffic), at, f"{at}{owner}traffic")
    for number, rule in enumerate(definition.rules):
        _check_rule(rule, at + _place_of(definition, number))
        if is_by_hand:
            _check_slips(rule, at + _place_of(definition, number))


def likely_mistakes(definition: Definition, at: str = "") -> Iterator[str]:
    """Describe the conditions that work, but probably not as intended."""
    for number, traffic in enumerate(definition.rule_traffic):
        if traffic == 0 and any(definition.by_traffic()):
            problem = (
                " is 0%, which excludes no user who meets another rule: add a condition to the other rules"
            )
            yield str(field_error(f"{at}{_place_of(definition, number)}.traffic", problem))
    for variant, users in definition.force:
        yield from _mistakes_in(users, "in", f"{at}force.{variant}")
    for number, rule in enumerate(definition.rules):
        for attribute, operator, wanted in rule:
            where = f"{at}{_place_of(definition, number)}.{attribute}.{operator}"
            yield from _mistakes_in([attribute, *_values_of(wanted)], operator, where)


def _mistakes_in(values: Sequence[Any], operator: str, where: str) -> Iterator[str]:
    for each in values:
        if isinstance(each, str) and (mistake := mistake_in(operator, each)):
            yield str(field_error(where, f": {shown(each)} {mistake}"))
            return


def mistake_in(operator: str, text: str) -> str | None:
    """Describe the mistake if a text in a condition looks like a misspelt date or number, or a word
    processor has changed its quotes."""
    if text.startswith(_CURLY_QUOTES):
        return "has curly quotes, which are part of the text: write straight quotes, or none"
    if operator not in (*_EQUALITIES, *ORDERS):
        return None
    if _is_impossible_date(text):
        return "is a date that does not exist: write year, month and day, like 2027-01-31"
    if _LIKE_A_DATE.fullmatch(text) and (operator in ORDERS or not _LIKE_A_VERSION.fullmatch(text)):
        return "is not compared as a date: write it like 2027-01-31"
    if _is_like_a_number(text) and (operator in ORDERS or (operator in ("eq", "ne") and "," in text)):
        return "is not compared as a number: write it like 1200 or 1200.5"
    return None


def _values_of(wanted: Any) -> list[Any]:
    return wanted if isinstance(wanted, list) else [wanted]


def _is_impossible_date(text: str) -> bool:
    if (found := _ISO_DATE.fullmatch(text)) is None:
        return False
    year, month, day = map(int, found.groups())
    return not (1 <= month <= 12 and 1 <= day <= monthrange(year, month)[1])


def _is_like_a_number(text: str) -> bool:
    """Whether the text was probably meant as a number. Plain digits do not count: they were quoted on
    purpose, as postal codes are."""
    return not text.isdigit() and bool(_LIKE_A_NUMBER.fullmatch(text))


def _place_of(definition: Definition, number: int) -> str:
    return f"target[{number}]" if definition.alternatives else "target"


# --- shares ----------------------------------------------------------------------------------------


def _check_shares(definition: Definition, at: str, traffic_field: str) -> None:
    if not definition.traffic:
        return
    is_coarse = definition.hash == "fnv1a-mod100"
    step = "1%" if is_coarse else "0.01%"
    shares = _shares(definition)
    if is_coarse and sum(shares) != definition.traffic:
        raise field_error(
            traffic_field,
            f": fnv1a-mod100 gives each variant whole percents, so {sum(shares) / _PERCENT:g}% would take "
            f"part instead of {definition.traffic / _PERCENT:g}%: {_remedy(definition)}",
        )
    for variant, share in zip(definition.variants, shares, strict=True):
        if variant.weight and not share:
            raise field_error(
                f"{at}variants.{variant.name}",
                f": no user would get it, because its weight's part of the traffic is below {step}, the "
                f"smallest share that {definition.hash} can give: {_remedy(definition)}",
            )


def _shares(definition: Definition) -> list[int]:
    """Return the share of all users that each variant gets, in buckets. `fnv1a-mod100` uses only every
    hundredth bucket, each of which holds 1% of the users."""
    step = _PERCENT if definition.hash == "fnv1a-mod100" else 1
    return [step * (-each.start // step - -each.stop // step) for each in definition.ranges()]


def _remedy(definition: Definition) -> str:
    """Suggest the nearest traffic share that works. Changing the hash or the weights would reassign users, so
    new weights are suggested only if no share works."""
    percents = sorted(range(_PERCENT, BUCKETS + 1, _PERCENT), key=lambda each: abs(each - definition.traffic))
    for traffic in percents:
        shares = _shares(definition._replace(traffic=traffic))
        is_exact = definition.hash == "fnv1a" or sum(shares) == traffic
        if is_exact and all(
            share for each, share in zip(definition.variants, shares, strict=True) if each.weight
        ):
            return f"a traffic of {traffic // _PERCENT}% works"
    return "choose weights that are closer to each other"


# --- targets ---------------------------------------------------------------------------------------


def _check_rule(rule: Rule, at: str) -> None:
    for attribute, operator, wanted in rule:
        where = f"{at}.{attribute}.{operator}"
        if attribute == "user":
            _check_user(operator, wanted, where)
        if wanted == "" and operator in (*AFFIXES, "contains"):
            raise field_error(where, " is empty, so every text would meet it: give it a value, or remove it")
        if operator in ORDERS and isinstance(wanted, str) and (mistake := mistake_in(operator, wanted)):
            raise field_error(where, f": {shown(wanted)} {mistake}")
    for attribute, conditions in by_attribute(rule).items():
        if not (_can_be_met(conditions) and _has_version(conditions)):
            problem = f": no value meets all of these conditions: {shown(conditions)}"
            raise field_error(f"{at}.{attribute}", problem)


def _check_slips(rule: Rule, at: str) -> None:
    for attribute, operator, wanted in rule:
        where, values = f"{at}.{attribute}.{operator}", _values_of(wanted)
        # A number among such texts has probably lost its quotes: YAML reads the version 1.5 as a number
        # beside "1.2.3", and the postal code 10115 beside "01067".
        for kind, sibling in ((int, _CODE), (float, _VERSION)):
            numbers = [each for each in values if type(each) is kind]
            if numbers and any(isinstance(each, str) and sibling.fullmatch(each) for each in values):
                raise field_error(where, f": {shown(numbers[0])} is a number among texts: put it in quotes")


def _check_user(operator: str, wanted: Any, at: str) -> None:
    for each in _values_of(wanted):
        if not isinstance(each, str):
            hint = "; compare numbers in an attribute of their own" if operator in ORDERS else ""
            refuse(at, f"text, as every user is{hint}", each)


def _can_be_met(conditions: dict[str, Any]) -> bool:
    """Returns False only if it is certain that no value meets all these conditions on one attribute, unless
    it is read both as text and as a number."""
    if "eq" in conditions or "in" in conditions:
        return _is_met_by_any(conditions, [conditions["eq"]] if "eq" in conditions else conditions["in"])
    bounds = {operator: conditions[operator] for operator in conditions if operator in ORDERS}
    needs_text = {isinstance(each, str) for each in bounds.values()}
    if AFFIXES & conditions.keys():
        needs_text.add(True)
    if "contains" in conditions and needs_text:
        # `contains` works on lists and on text, but the other conditions here never match a list. So the
        # value must be text, and then what it contains must be text too.
        if not isinstance(conditions["contains"], str):
            return False
        needs_text.add(True)
    if len(needs_text) > 1:
        return False
    lows = [bounds[each] for each in ("gt", "ge") if each in bounds]
    highs = [bounds[each] for each in ("lt", "le") if each in bounds]
    if lows and highs and all(isinstance(each, str) and seconds_spelt_by(each) for each in bounds.values()):
        return _has_time(bounds)
    if "starts_with" in conditions:
        prefix = conditions["starts_with"]
        if any(low[: len(prefix)] > prefix for low in lows):
            return False
        lows.append(prefix)
    return not lows or not highs or max(lows) < min(highs) or _is_met_by_any(conditions, [max(lows)])


def _has_time(bounds: dict[str, str]) -> bool:
    """Whether a time lies within these bounds, which spell times. A date stands for its whole day."""

    def edge(operator: str) -> tuple[float, bool]:
        """The time of the bound, and whether the bound lies just behind it."""
        seconds, is_behind = seconds_spelt_by(bounds[operator]) or 0.0, operator in ("gt", "le")
        return (seconds + DAY_S, False) if is_behind and ":" not in bounds[operator] else (seconds, is_behind)

    return max(map(edge, bounds.keys() & {"gt", "ge"})) < min(map(edge, bounds.keys() & {"lt", "le"}))


def _has_version(conditions: dict[str, Any]) -> bool:
    """Returns False only if it is certain that no version meets the conditions that compare versions."""
    wanted = {operator: conditions[operator] for operator in conditions if operator in VERSIONS}
    lows = [wanted[each] for each in ("version_gt", "version_ge", "version_eq") if each in wanted]
    highs = [wanted[each] for each in ("version_lt", "version_le", "version_eq") if each in wanted]
    is_open = all(VERSIONS["version_lt"](high)(low) for low in lows for high in highs)
    return is_open or _is_met_by_any(wanted, lows)


def _is_met_by_any(conditions: dict[str, Any], values: list[Any]) -> bool:
    checks = [OPERATORS[operator](wanted) for operator, wanted in conditions.items()]
    return any(all(meets(value) for meets in checks) for value in values)
