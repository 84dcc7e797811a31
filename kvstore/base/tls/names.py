"""The name that a TLS client asks for, and expects in the server's certificate."""


def server_names(host: str, *, has_tls: bool = True) -> list[str]:
    """The spellings of `host` to try, in this order, each on a connection of its own.

    TLS leaves out a name's trailing dot (RFC 6066), and so do most certificates. But `kvctl cert` up to
    release 0.8 wrote such a name only with its dot, and OpenSSL compares letter by letter."""
    return [host[:-1], host] if has_tls and host.endswith(".") else [host]
