"""The users in a backup or a standby's source, and what becomes of them in another cluster."""

from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from kvstore.backup.errors import CheckFailed
from kvstore.rules.access import directory as directories
from kvstore.rules.access.directory import EMPTY, ON, Directory

USERS_KEY = b"access"
"""Key of the record that holds the users and roles, among the cluster's own records."""


def users_in(rows: Iterable[Sequence[Any]]) -> Directory:
    """Decodes the record among `rows`, which are `[key, value]`."""
    record = next((value for key, value in rows if key == USERS_KEY), None)
    try:
        return EMPTY if record is None else directories.decode(record)
    except (ValueError, TypeError, msgspec.DecodeError) as error:
        raise CheckFailed(f"the record of users and roles is damaged: {error}") from error


def which_tokens_hold(own: Directory, source: Directory, merged: Directory) -> list[str]:
    """Sentences for the operator. There are none if the cluster needs no tokens afterwards."""
    lost = directories.lost_tokens(source, merged)
    if merged.mode != ON:
        return lost
    sides = [name for name, side in {"this cluster": own, "the source": source}.items() if side.token_ids()]
    exceptions = ", except as follows" if lost else ""
    return [
        f"authentication is on afterwards, with the tokens of {' and of '.join(sides)}{exceptions}",
        *lost,
    ]
