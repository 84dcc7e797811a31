"""Parses the metadata that a client sends with a call, by gRPC or JSON: a token and a timeout."""

from functools import lru_cache
from typing import Final

from kvstore.node.meta.access import Credentials
from kvstore.ports.etcd.api.status import INVALID_ARGUMENT, Status

_UNITS_S: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}


def credentials_of(token: str | None, certificate_name: str, address: str) -> Credentials:
    """etcd's clients send a token without a scheme."""
    if token and " " not in token:
        token = f"Bearer {token}"
    return token or None, certificate_name, address


@lru_cache(1024)
def timeout_s_of(header: bytes | None) -> float | None:
    """Parse `grpc-timeout`. The result is never 0. Raises: Status."""
    if header is None:
        return None
    digits, unit_s = header[:-1], _UNITS_S.get(header[-1:])
    if unit_s is None or len(digits) > 8 or not digits.isdigit():
        problem = f"expected up to 8 digits and one of H, M, S, m, u, n, found {header!r:.40}"
        raise Status(INVALID_ARGUMENT, f"kvstore: grpc-timeout: {problem}")
    return max(int(digits) * unit_s, 1e-9)
