"""Assigns users to variants, using this node's in-memory copy of the experiments."""

import logging
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec

from kvstore.base.runtime.turns import Slices
from kvstore.errors import InvalidArgument, NotFound, TooLarge
from kvstore.reserved import EXPERIMENTS, RESERVED
from kvstore.rules.experiments import stored
from kvstore.rules.experiments.experiment import Experiment, Variant
from kvstore.rules.experiments.validation import validate_definition
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.service.documents.operations import Documents

log = logging.getLogger(__name__)

GRANT: Final = RESERVED[EXPERIMENTS].grant


class Evaluation(NamedTuple):
    experiment: str
    revision: int
    variant: Variant | None
    """The assigned variant, with its value as `msgspec.Raw` JSON. None if the experiment needs a user and
    none was given."""


class Running(NamedTuple):
    name: str
    revision: int
    experiment: Experiment
    is_flag: bool

    def evaluate(self, user: str | None, attributes: Mapping[str, Any]) -> Evaluation:
        variant = self.experiment.assign(user, attributes)
        lacks_user = user is None and (variant.reason == "no_user" or not self.is_flag)
        return Evaluation(self.name, self.revision, None if lacks_user else variant)


class Experiments:
    def __init__(self, backend: Backend, documents: Documents[Running]) -> None:
        self.documents = documents
        self._backend = backend

    async def find(self, context: Context, name: bytes) -> Running:
        context.caller.use(GRANT)
        self._backend.guard.check_key(name)
        await self.documents.until_ready(context.deadline)
        text = name.decode("utf-8", "replace")
        if text not in self.documents.copy.active:
            raise NotFound(f"there is no experiment {text!r:.80}")
        return self.documents.copy.active[text]

    async def evaluate_all(
        self, context: Context, user: str | None, attributes: Mapping[str, Any]
    ) -> list[Evaluation]:
        """Evaluate every experiment, in the order of their names."""
        context.caller.use(GRANT)
        await self.documents.until_ready(context.deadline)
        copy, bytes_max = self.documents.copy, self._backend.limits.evaluation_bytes_max
        size, count = len((user or "").encode()), len(copy.active)
        # Bound the work: the user's name is hashed once per experiment.
        if size * count > bytes_max:
            detail = (
                f"the user's name has {size} bytes; with {count} experiments it may have "
                f"{bytes_max // count}, because evaluation_bytes_max is {bytes_max}"
            )
            raise TooLarge(detail, limit="evaluation_bytes_max", max=bytes_max, size=size * count)
        slices, found = Slices(copy.turns, context.deadline), []
        for _, running in sorted(copy.active.items()):
            await slices.pause()
            found.append(running.evaluate(user, attributes))
        return found


def load(name: str, document: Any, revision: int) -> Running:
    definition = stored.read(document)
    try:
        validate_definition(definition)
    except InvalidArgument as error:
        log.warning("the experiment %s does not work as it is written: %s", name, error)
    # Keep the values as JSON: all answers share those bytes, and the garbage collector need not scan them.
    experiment = Experiment(name, definition, lambda value: msgspec.Raw(msgspec.json.encode(value)))
    return Running(name, revision, experiment, definition.is_flag)
