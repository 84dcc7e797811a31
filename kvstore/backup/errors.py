"""The errors of this package. They never cross the network, and none of them is retried."""

from collections.abc import Callable

from kvstore.errors import Corrupt, KvError, Unsupported


class BackupError(KvError):
    """A backup, restore or mirror has failed. `next_step` tells the operator what to do about it."""

    def __init__(self, detail: str, next_step: str | None = None) -> None:
        super().__init__(detail)
        self.next_step = next_step


class Misuse(BackupError):
    """The caller has named the wrong directory, cluster or moment."""


class CheckFailed(BackupError):
    """A copy is damaged or incomplete, or does not fit the cluster."""


class TargetError(BackupError):
    """A mirror got this error from its standby, not from its source."""

    def __init__(self, cause: KvError) -> None:
        super().__init__(cause.detail)
        self.cause = cause


def checked[Read](read: Callable[[], Read]) -> Read:
    """Returns the result of `read`. Raises CheckFailed if that finds damage or an unknown format."""
    try:
        return read()
    except (Corrupt, Unsupported) as error:
        raise CheckFailed(str(error)) from error
