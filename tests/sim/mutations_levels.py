"""Bugs in feature levels, which let two releases run in one cluster."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import patch

from msgspec.structs import replace

from kvstore.node.boot import identity
from kvstore.node.features import Features
from tests.sim.plant import planted


@planted(2, "what is new is used as soon as the own release knows it, whatever the others run")
def levels_ignored() -> Iterator[None]:
    bar = Features._bar

    def forget_others(self: Features) -> None:
        bar(self)
        if self.supported:
            self.meta_keys = ()

    with patch.object(Features, "_bar", forget_others):
        yield


@planted(2, "a node promises never to go back to an earlier release, and has forgotten it after a restart")
def pledge_forgotten() -> Iterator[None]:
    encode = identity.encode_identity

    def without_pledge(content: identity.DirectoryIdentity) -> bytes:
        return encode(replace(content, version=identity.VERSION))

    with patch.object(identity, "encode_identity", without_pledge):
        yield
