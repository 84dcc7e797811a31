"""Finds the addresses at which this machine can listen for a host."""

import errno
import socket
from typing import Final

_NOT_HERE: Final = frozenset({errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT})


def bindable(host: str) -> list[str]:
    """The IP addresses of `host` that this machine has, each once. A hosts file may list an address twice, or
    list ::1 where IPv6 is off. Blocks for the look-up, and raises OSError if no address is left."""
    try:
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except ValueError as error:  # the name is not valid in DNS
        raise OSError(str(error)) from None
    usable, errors = [], []
    for family, place in dict.fromkeys((each[0], each[4]) for each in found):
        try:
            with socket.socket(family) as probe:
                probe.bind(place)
        except OSError as error:
            if error.errno not in _NOT_HERE:
                raise
            errors.append(error)
        else:
            usable.append(f"{place[0]}%{place[3]}" if len(place) == 4 and place[3] else str(place[0]))
    if not usable:
        raise errors[0]
    return usable
