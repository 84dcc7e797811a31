"""Nodes that keep no marks, like those that wrote directories below feature level 9."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from kvstore.node.rollback.rejoining import Rejoining


@contextmanager
def without_marks() -> Iterator[None]:
    """A node that starts within the block logs no mark, and votes without asking its peers."""
    with patch.object(Rejoining, "start", lambda rejoining: None):
        yield
