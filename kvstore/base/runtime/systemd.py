"""What a service tells systemd: that it has started, and how severe its messages are. Without systemd, these
functions change nothing."""

import os
import socket
from contextlib import suppress
from typing import Final

PRIORITIES: Final = {"CRITICAL": 2, "ERROR": 3, "WARNING": 4, "INFO": 6, "DEBUG": 7}
SEND_S: Final = 1.0
STATUS_CHARS_MAX: Final = 500
"""A status is cut to this length, because systemd drops a report of over 4096 bytes."""


def expects_reports() -> bool:
    return bool(os.environ.get("NOTIFY_SOCKET"))


def report(status: str, *, has_started: bool = True) -> bool:
    """Set the text that `systemctl status` shows, and with `has_started` let `systemctl start` return.
    Returns whether the report was sent."""
    if expects_reports():
        path = os.environ["NOTIFY_SOCKET"]
        text = f"STATUS={' '.join(status.split())[:STATUS_CHARS_MAX]}" + ("\nREADY=1" if has_started else "")
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            channel.settimeout(SEND_S)
            channel.sendto(text.encode(errors="replace"), "\0" + path[1:] if path[0] == "@" else path)
            return True
    return False


def with_priority(text: str, level: str, descriptor: int = 2) -> str:
    """Prefix each line with its log level in systemd's notation, if `descriptor` is connected to the journal.
    The descriptor is compared with the file that JOURNAL_STREAM names, because a process whose output is
    redirected inherits that variable too."""
    if stream := os.environ.get("JOURNAL_STREAM"):
        with suppress(OSError):
            found = os.fstat(descriptor)
            if stream == f"{found.st_dev}:{found.st_ino}":
                mark = f"<{PRIORITIES.get(level, PRIORITIES['INFO'])}>"
                return mark + text.replace("\n", f"\n{mark}")
    return text
