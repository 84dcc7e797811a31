"""Scales down the sizes from which Redis commands are staged."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import kvstore.ports.redis.service.origin.sender  # noqa: F401 - takes its limit before that is patched

STAGED_BYTES = 6000
"""Only commands that are meant to be large exceed this."""


@contextmanager
def small_parts() -> Iterator[None]:
    with (
        patch("kvstore.ports.redis.service.execution.executor.COMMAND_BYTES_MAX", STAGED_BYTES),
        patch("kvstore.ports.redis.service.leader.staging.PART_BYTES", STAGED_BYTES // 3),
        patch("kvstore.ports.redis.service.origin.sender.STORED_BYTES_MAX", STAGED_BYTES // 3),
        patch("kvstore.store.redis.apply.PART_CHANGES", 4),
    ):
        yield
