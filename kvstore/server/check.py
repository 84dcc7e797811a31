"""`kvstored --check`: finds mistakes that would stop a node at its start. It writes nothing and opens no
port, so it can run beside the node."""

from datetime import UTC, datetime
from pathlib import Path

from kvstore.base.config import Config
from kvstore.files import OsFiles
from kvstore.node import migration
from kvstore.node.boot import refusal
from kvstore.node.boot.founding import in_force
from kvstore.node.boot.identity import DirectoryRefused, peek
from kvstore.node.disk.tablets import check_kind
from kvstore.server import certificates
from kvstore.types import NodeId


def warnings_for(config: Config, me: NodeId, data: str) -> list[str]:
    """Check the node's certificates and data directory against the configuration. Raises: Fatal, OSError."""
    found = [certificates.load(config, me, lambda: datetime.now(UTC).timestamp()).warning()]
    files, path = OsFiles(), Path(data).absolute()
    present = next(each for each in (path, *path.parents) if each.exists())
    if not present.is_dir():
        raise DirectoryRefused(f"data directory {data}: {present} is not a directory")
    refusal.check(files, data, me)
    identity = peek(files, data, config.cluster, me, config.file)
    if identity is not None:
        found += in_force(config, identity)[1]
        if migration.is_outdated(identity):
            found.append(migration.describe(identity, data))
        for tablet in path.glob("tablets/*"):
            check_kind(files, str(tablet), config.storage.engine)
    return [each for each in found if each]


def summary(config: Config, me: NodeId | None, data: str) -> str:
    if me is None:
        more = "Add --node to check a node's certificates and data directory too."
    elif Path(data).exists():
        more = f"Node {me} can use the data directory {data}."
    else:
        more = f"Node {me} would create the data directory {data}."
    return f"{config.file} is valid: cluster {config.cluster}, {len(config.nodes)} node(s). {more}"
