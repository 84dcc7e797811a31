"""What OpenSSL's errors mean, in a few words for people."""

from __future__ import annotations

import ssl


def told_of_tls(error: ssl.SSLError) -> str:
    """Which side refuses what."""
    reason = error.reason or str(error)
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is refused: {error.verify_message or reason}"
    if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return "it shows no certificate"
    if speaks_plain(error):
        return "it speaks no TLS"
    _, is_alert, alert = reason.partition("_ALERT_")
    if is_alert:
        return f"it refuses this side's certificate or TLS: {alert.replace('_', ' ').lower()}"
    return f"no agreement on TLS: {reason.replace('_', ' ').lower()}"


def speaks_plain(error: BaseException) -> bool:
    """Whether the other side has answered a TLS handshake with something else."""
    return isinstance(error, ssl.SSLError) and error.reason in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST")


def is_broken_connection(context: dict[str, object]) -> bool:
    """Whether an event loop's exception handler is only told that the socket under its own TLS has closed.
    uvloop reports that as a RuntimeError if there was still something to write."""
    is_tls = type(context.get("protocol")).__name__ == "SSLProtocol"
    return is_tls and isinstance(context.get("exception"), RuntimeError)
