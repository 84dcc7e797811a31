"""Lets a test decide what flags and experiments return, without a cluster."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from kvstore.documents import check_name
from kvstore.experiments.experiment import Variant

overrides: list[dict[str, Variant]] = []
"""The variants by name of each open `override_flags` block, the innermost last."""


@contextmanager
def override_flags(values: Mapping[str, Any]) -> Iterator[None]:
    """Within the block, every `Experiments` and `AsyncExperiments` of this process returns these values, in
    all threads and for all users. It does not ask the cluster for them, and reports no exposure.

        with override_flags({"checkout": True, "button": "green", "color": ("green", "#0a0")}):

    True and False are the variants `on` and `off`. A pair is the name and the value of a variant. Any other
    value is also the variant's name, as text. Blocks may be nested."""
    block = {check_name(name): _variant_of(value) for name, value in values.items()}
    overrides.append(block)
    try:
        yield
    finally:
        overrides[:] = [each for each in overrides if each is not block]


def overridden(name: str) -> Variant | None:
    return next((block[name] for block in overrides[::-1] if name in block), None)


def _variant_of(given: Any) -> Variant:
    match given:
        case bool():
            return Variant("on" if given else "off", given, "forced")
        case tuple((str(name), value)):
            return Variant(name, value, "forced")
    return Variant(str(given), given, "forced")
