"""kvctl's exit codes. Scripts depend on them: codes may be added, but never changed."""

from kvstore import errors

OK = 0
FAILURE = 1
USAGE = 2
NOT_FOUND = 3
"""The key or lease does not exist, an election has no leader, or a queue has no such item."""
PRECONDITION_FAILED = 4
"""A condition did not hold, or a lock was not acquired."""
DENIED = 5
UNAVAILABLE = 6
"""No node answered in time, or the outcome of a write is unknown."""
CHECK_FAILED = 7
INTERRUPTED = 130

_BY_CLASS: tuple[tuple[tuple[type[errors.KvError], ...], int], ...] = (
    ((errors.KeyNotFound, errors.LeaseNotFound, errors.ItemLost), NOT_FOUND),
    ((errors.Conflict, errors.Locked), PRECONDITION_FAILED),
    ((errors.Denied, errors.Unauthenticated), DENIED),
    (
        (
            errors.Unavailable,
            errors.OutcomeUnknown,
            errors.ReadTimeout,
            errors.Overloaded,
            errors.TxnConflict,
        ),
        UNAVAILABLE,
    ),
    ((errors.InvalidArgument,), USAGE),
    ((errors.AccessRefused, errors.NodeRefused, errors.NotUpgradable), CHECK_FAILED),
    ((errors.StandbyRefused,), CHECK_FAILED),
)


def of_error(error: errors.KvError) -> int:
    return next((code for classes, code in _BY_CLASS if isinstance(error, classes)), FAILURE)
