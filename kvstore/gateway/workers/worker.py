"""A worker process: a gateway that reports to its supervisor instead of opening the admin port.

Arguments: the descriptor of its socket, the log level, and the configuration file if there is one."""

import asyncio
import contextlib
import logging
import os
import signal
import socket
import sys

from prometheus_client import ProcessCollector

from kvstore.base.config import ConfigError
from kvstore.base.runtime.log_lines import log_to_stderr
from kvstore.gateway.config.loading import Source, as_config_error, load
from kvstore.gateway.server import Server, run_loop
from kvstore.gateway.workers.messages import Report, Start, receive, send
from kvstore.gateway.workers.totals import samples_of

log = logging.getLogger("kvstore.gateway.worker")


def main(descriptor: str, log_level: str, file: str | None = None) -> int:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # until the server handles it
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    log_to_stderr(int(log_level))
    try:
        return run_loop(_work(socket.socket(fileno=int(descriptor)), Source(file, dict(os.environ))))
    except ConfigError as error:
        log.critical("cannot start: %s", error)
        return 2


async def _work(channel: socket.socket, source: Source) -> int:
    reader, writer = await asyncio.open_connection(sock=channel)
    start = await receive(reader, Start)
    with as_config_error(source):
        server = Server(source, load(source, start.content), is_worker=True)
    await server.reload()
    await server.listen()
    async with asyncio.TaskGroup() as group:
        reporting = group.create_task(_report(server, reader, writer))
        code = await server.serve()
        reporting.cancel()
    return code


async def _report(server: Server, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    process = ProcessCollector(registry=None)
    with contextlib.suppress(ConnectionError):
        while await reader.read(1):
            samples = samples_of([*server.metrics().collect(), *process.collect()])
            send(writer, Report(server.readiness(), samples, server.content, bool(server.awaiting_restart())))
            await writer.drain()
    server.stop_at_once()


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
