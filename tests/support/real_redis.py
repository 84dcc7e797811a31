"""Starts a real redis-server, and talks RESP to it or to the Redis port, keeping the types of replies."""

import os
import socket
import subprocess
import tempfile
import time
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace

from chaos.targets.local import free_ports

WAIT_S = 60


def read_reply(stream):
    """The type's character; and the text, None or the list of replies inside. A map's list is flat."""
    line = stream.readline()
    assert line.endswith(b"\r\n"), f"the stream ended with {line!r}"
    kind, text = chr(line[0]), line[1:-2]
    if kind in "+-:,_#(":
        return kind, text
    length = int(text)
    if length < 0:
        return kind, None
    if kind in "$=":
        text = stream.read(length + 2)
        assert text[length:] == b"\r\n"
        return kind, text[:length]
    assert kind in "*~>%", line
    return kind, [read_reply(stream) for _ in range(length * 2 if kind == "%" else length)]


class RespPeer:
    """`address` is a host and a port, or the path of a Unix socket."""

    def __init__(self, address, wait_s=WAIT_S):
        self.address = address
        self._socket = socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET)
        self._socket.settimeout(wait_s)
        self._stream = self._socket.makefile("rb")
        try:
            self._socket.connect(address)
        except OSError:
            self.close()
            raise

    def exchange(self, commands):
        """Sends the commands, each a list of bytes, as one pipeline. Returns their replies."""
        parts = []
        for words in commands:
            parts += [b"*%d\r\n" % len(words), *(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)]
        self._socket.sendall(b"".join(parts))
        return [self.read() for _ in commands]

    def read(self):
        return read_reply(self._stream)

    def close(self):
        self._stream.close()
        self._socket.close()


@contextmanager
def real_redis(*options):
    """Yields a `RespPeer` of a new server, which keeps nothing on disk and by default has no port."""
    # The path of a socket must be short, which pytest's directories are not.
    with tempfile.TemporaryDirectory() as directory:
        path = str(Path(directory, "socket"))
        flags = ["--port", "0", "--unixsocket", path, "--save", "", "--dir", directory]
        environment = os.environ | {"LC_ALL": "C"}  # SORT ALPHA follows the locale.
        process = subprocess.Popen(
            ["redis-server", *flags, *options], stdout=subprocess.DEVNULL, env=environment
        )
        try:
            with closing(_connect(path, process)) as peer:
                yield peer
        finally:
            process.kill()
            process.wait()


@contextmanager
def listening_redis(*options, port_option="--port"):
    """Yields the `peer`, `port` and `url` of a new server on the loopback device."""
    [port] = free_ports(1)
    with real_redis("--bind", "127.0.0.1", port_option, str(port), *options) as peer:
        yield SimpleNamespace(peer=peer, port=port, url=f"redis://127.0.0.1:{port}")


def _connect(path, process):
    deadline = time.monotonic() + WAIT_S
    while True:
        try:
            return RespPeer(path)
        except FileNotFoundError, ConnectionRefusedError:
            if process.poll() is not None or time.monotonic() > deadline:
                raise
            time.sleep(0.01)
