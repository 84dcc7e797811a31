"""Detects a client that floods one HTTP/2 connection with frames.

Every frame costs credit, which comes back with time and with answers. A client that makes calls never runs
out. One that floods the node with frames of any kind soon does.
"""

from typing import Final

from kvstore.ports.etcd.transport.frames import ENHANCE_YOUR_CALM, Violation

CREDIT_MAX: Final = 16_384
CREDIT_PER_S: Final = 1000
CREDIT_PER_ANSWER: Final = 8
"""Each answer earns credit for the call's frames, and for the ping and window updates that follow it."""
CREDIT_PER_STREAM: Final = 4
"""Each long-lived stream adds credit for the frames that open and end it, since it has no answer yet."""


class FrameMeter:
    def __init__(self, now_s: float) -> None:
        self._credit_max = CREDIT_MAX
        self._credit: float = CREDIT_MAX
        self._credited_s = now_s

    def charge(self, cost: int, now_s: float) -> None:
        """Take `cost` from the peer's credit. Raises: Violation, if that is used up."""
        earned = (now_s - self._credited_s) * CREDIT_PER_S
        self._credit = min(self._credit + earned, self._credit_max) - cost
        self._credited_s = now_s
        if self._credit < 0:
            raise Violation(ENHANCE_YOUR_CALM, "too many frames that lead to no answer")

    def reward(self, answer_count: int, byte_count: int) -> None:
        """Give credit for answers that were sent, and for the bytes of messages in either direction."""
        self._credit += answer_count * CREDIT_PER_ANSWER + byte_count / 1024

    def allow_streams(self, count: int) -> None:
        """Raise the credit limit, so that the peer may keep `count` more streams open."""
        self._credit_max += count * CREDIT_PER_STREAM
        self._credit += count * CREDIT_PER_STREAM
