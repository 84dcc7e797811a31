"""The body of a request to add a node."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from kvstore.config.settings import Address, Name
from kvstore.wire.api import HeaderLookup
from kvstore.wire.bodies import decoded, is_msgpack


class NodeBody(msgspec.Struct, forbid_unknown_fields=True):
    """With nothing but an id: a node to be expected. The rest a node says of itself when it joins."""

    id: Name
    directory: Annotated[str, Meta(pattern=r"^([0-9a-f]{32})?\Z")] = ""
    peer: Address = ""
    client: Address = ""
    host: Annotated[str, Meta(max_length=255)] = ""
    zone: Annotated[str, Meta(max_length=255)] = ""
    weight: Annotated[float, Meta(gt=0, le=1000)] = 1.0
    release: Annotated[str, Meta(max_length=64)] = ""
    feature_level: Annotated[int, Meta(ge=0)] = 0
    token_sha256: Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?\Z")] = ""
    """Of a token that lets the expected node join where requests need a name."""


_json_node = msgspec.json.Decoder(NodeBody)
_packed_node = msgspec.msgpack.Decoder(NodeBody)


def node_body(headers: HeaderLookup, body: bytes) -> NodeBody:
    decoder: Any = _packed_node if is_msgpack(headers) else _json_node
    parsed: NodeBody = decoded(decoder, body, 'an object with "id", of letters, digits, ".", "_" or "-"')
    return parsed
