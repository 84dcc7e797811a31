"""A document is a JSON value under a reserved prefix that configures an extension. Each has a name."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Generic, NamedTuple, TypeVar

from kvstore.config import Limits

T = TypeVar("T")


class DocumentKind(NamedTuple, Generic[T]):
    """Describes the documents under one prefix. `T` is the form in which the extension uses a document."""

    prefix: bytes
    """Must be listed in `kvstore.reserved`."""
    grant: str
    """The grant that is needed to read the documents. Writing them always needs `admin`."""
    singular: str
    plural: str
    normalize: Callable[[Any], Any]
    """Validates a new document and returns the form to store. May run in a thread. Raises InvalidArgument."""
    load: Callable[[str, Any, int], T]
    """Builds a `T` from the name, content and revision of a stored document. May run in a thread. Raises
    InvalidArgument if the document is unreadable."""
    keeps_last_readable: bool = False
    """Whether the previous version stays active if a new one is unreadable, instead of being dropped."""
    loads_at_once: bool = False
    """`load` is always quick, so it is called on the event loop as soon as a document arrives."""
    count_max: Callable[[Limits], int] = lambda limits: 1000
    """How many documents of this kind may exist. Errors call this bound `{plural}_max`."""
    levels_needed: Callable[[Any], Mapping[str, int]] = lambda content: {}
    """The parts of a normalized document that earlier releases do not know, each with the feature level that
    introduces it, such as `{"shadow": 2}`. Below that level the document is refused, and the part named."""
    as_written: Callable[[Any], Any] = lambda content: content
    """Returns what the routes show of a stored document, whatever its content is."""
