"""What the supervisor and a worker send each other over their socket pair.

The supervisor sends a `Start`, and then one byte for each `Report` that it wants. The worker stops when the
socket closes, so no worker outlives its supervisor."""

from asyncio import StreamReader, StreamWriter

import msgspec

from kvstore.gateway.monitoring.admin import Readiness


class Start(msgspec.Struct, frozen=True):
    content: bytes | None
    """The last valid configuration, with which a worker can start even while the file is invalid."""


class Series(msgspec.Struct, frozen=True, array_like=True):
    """Identifies one time series. `family`, `kind` and `help` are those of its metric."""

    family: str
    kind: str
    help: str
    name: str
    labels: tuple[tuple[str, str], ...]


class Report(msgspec.Struct, frozen=True):
    readiness: Readiness
    samples: list[tuple[Series, float]]
    content: bytes | None
    """The configuration in use."""
    needs_restart: bool
    """Whether `content` has changes that take effect only at a restart."""


def send(writer: StreamWriter, message: Start | Report) -> None:
    content = msgspec.msgpack.encode(message)
    writer.write(len(content).to_bytes(4, "big") + content)


async def receive[T](reader: StreamReader, kind: type[T]) -> T:
    """Raises: EOFError or ConnectionError, if the other process has closed the socket."""
    size = int.from_bytes(await reader.readexactly(4), "big")
    return msgspec.msgpack.decode(await reader.readexactly(size), type=kind)
