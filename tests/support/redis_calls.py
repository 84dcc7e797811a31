"""A client of a `RedisPort` without a socket."""

import io

from tests.support.real_redis import read_reply


def packed(words):
    """A command's bytes. Words that are not bytes are written as text."""
    words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n%b" % (len(words), b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words))


def plain(reply):
    """Simplifies a result of `read_reply`. A status or an error is text that begins with its sign."""
    kind, content = reply
    if isinstance(content, list):
        return [plain(each) for each in content]
    if kind in "+-":
        return kind + content.decode(errors="replace")
    return int(content) if kind == ":" else None if kind == "_" else content


class PortClient:
    """It is the connection's `Socket`. `turn` runs what the node has scheduled."""

    def __init__(self, port, turn=lambda: None, certificate_name=""):
        self.received = b""
        self.is_paused = self.is_input_held = self.is_input_awaited = False
        self.held_bytes = 0
        self.ending = None
        """How the node has closed the connection: `closed`, `refused` or `dropped`."""
        self._turn = turn
        self.connection = port.connect(self, ("10.9.9.9", 5000), certificate_name)

    def __call__(self, *words):
        """Sends one command, and returns its reply."""
        (reply,) = self.send(words)
        return reply

    def send(self, *commands):
        """Sends a pipeline of lists of words, or of texts with spaces. Returns the replies so far."""
        lists = [each.split() if isinstance(each, str) else each for each in commands]
        self.connection.receive(b"".join(map(packed, lists)))
        return self.read()

    def read(self):
        self._turn()
        stream, replies = io.BytesIO(self.received), []
        while stream.tell() < len(self.received):
            replies.append(plain(read_reply(stream)))
        self.received = b""
        return replies

    # ---- for the connection ----------------------------------------------------------------------

    def write(self, content):
        assert self.ending is None
        self.received += content

    def unread_now(self):
        return len(self.received) if self.is_paused else 0

    def hold_input(self, is_held):
        self.is_input_held = is_held

    def await_input(self, is_awaited):
        self.is_input_awaited = is_awaited

    def account(self, held_bytes):
        self.held_bytes = held_bytes

    def hang_up(self, *, is_dropped):
        self.ending = "refused" if is_dropped else "closed"

    def drop(self):
        self.ending = "dropped"
