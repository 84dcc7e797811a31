"""`kvstored --check`: finds what would stop a node at its start. It writes nothing and opens no port, so it
can run beside the node."""

from __future__ import annotations

from datetime import UTC, datetime

from kvstore.config import Config
from kvstore.files import OsFiles
from kvstore.node.boot.founding import in_force
from kvstore.node.boot.identity import peek
from kvstore.server import certificates
from kvstore.types import NodeId


def warnings_for(config: Config, me: NodeId, data: str) -> list[str]:
    """Check the node's certificates and data directory against the configuration. Raises: Fatal, OSError."""
    found = [certificates.load(config, me, lambda: datetime.now(UTC).timestamp()).warning()]
    identity = peek(OsFiles(), data, config.cluster, me, config.file)
    if identity is not None:
        found += in_force(config, identity)[1]
    return [each for each in found if each]


def summary(config: Config, me: NodeId | None, data: str) -> str:
    if me is None:
        checked = "with --node, that node's certificates and data directory are checked too"
    else:
        state = "" if OsFiles().exists(data) else ", which does not exist yet"
        checked = f"so are the certificates of {me}, if it has any, and its data directory {data}{state}"
    return f"{config.file} is valid: cluster {config.cluster}, {len(config.nodes)} node(s); {checked}"
