"""Experiments in force on this node."""

from __future__ import annotations

import logging
from typing import Final, NamedTuple

import msgspec

from kvstore.errors import InvalidArgument
from kvstore.experiments.document import parse_definition
from kvstore.experiments.experiment import Experiment
from kvstore.experiments.validation import validate_definition
from kvstore.node.replication.router import Router
from kvstore.node.watch import Watches
from kvstore.runtime.protocols import Runtime
from kvstore.service.documents import Document, Documents

log = logging.getLogger(__name__)

PREFIX: Final = b"_experiments/"


class Running(NamedTuple):
    experiment: Experiment
    """The values of its variants are `msgspec.Raw` JSON."""
    revision: int


class Experiments:
    def __init__(self, router: Router, watches: Watches, runtime: Runtime) -> None:
        self.documents = Documents(PREFIX, router, watches, runtime, self._changed, _parse)
        self.running: dict[str, Running] = {}

    def _changed(self, name: bytes, document: Document | None) -> None:
        text = name.decode("utf-8", "replace")
        if document is None:
            self.running.pop(text, None)
        elif document.parsed is not None:
            self.running[text] = Running(document.parsed, document.revision)


def _parse(name: bytes, document: Document) -> Experiment | None:
    text = name.decode("utf-8", "replace")
    try:
        definition = parse_definition(msgspec.json.decode(document.value))
        # Values stay JSON: all answers share them, and the garbage collector has nothing to walk through.
        variants = [
            each._replace(value=msgspec.Raw(msgspec.json.encode(each.value))) for each in definition.variants
        ]
    except (InvalidArgument, msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        # Of a later release, or written before the prefix was reserved.
        log.error("the experiment %s stays as it was here: %s", text, error)
        return None
    try:
        validate_definition(definition)
    except InvalidArgument as error:
        log.warning("the experiment %s does not work as it is written: %s", text, error)
    return Experiment(text, definition._replace(variants=tuple(variants)))
