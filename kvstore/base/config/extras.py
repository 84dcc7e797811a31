"""The optional packages that a node's ports need. They are looked for here, and not imported."""

from importlib.util import find_spec


def has_etcd_extra() -> bool:
    return all(find_spec(name) is not None for name in ("hpack", "google", "google.protobuf"))


def has_redis_extra() -> bool:
    """Only Lua scripts need it. All other Redis commands work without it."""
    return find_spec("lupa") is not None
