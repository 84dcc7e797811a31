"""Classifies OpenSSL's errors and turns them into readable messages."""

import ssl
from typing import Final

_THEIRS: Final = "its certificate is refused"
_OURS: Final = "it refuses this side's certificate or TLS"


def describe_tls_error(error: ssl.SSLError) -> str:
    """Describe a failed handshake in a short phrase, in which "it" is the other side."""
    reason = error.reason or str(error)
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"{_THEIRS}: {error.verify_message or reason}"
    if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return "it shows no certificate"
    if speaks_plain(error):
        return "it speaks no TLS"
    _, is_alert, alert = reason.partition("_ALERT_")
    if is_alert:
        return f"{_OURS}: {alert.replace('_', ' ').lower()}"
    return f"no agreement on TLS: {reason.replace('_', ' ').lower()}"


def tells_of_refusal(description: str) -> bool:
    """Whether this text includes what `describe_tls_error` says of a refused certificate."""
    return _THEIRS in description or _OURS in description


def speaks_plain(error: BaseException) -> bool:
    """Whether the other side answered a TLS handshake with something that is not TLS."""
    return isinstance(error, ssl.SSLError) and error.reason in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST")


def is_broken_connection(context: dict[str, object]) -> bool:
    """Whether the `context` passed to an event loop's exception handler only reports that the socket under a
    TLS connection closed. uvloop raises a RuntimeError for that if data was still unwritten."""
    is_tls = type(context.get("protocol")).__name__ == "SSLProtocol"
    return is_tls and isinstance(context.get("exception"), RuntimeError)
