"""Whether the packages of a node's ports are usable. Another program in the environment may have replaced
them."""

from importlib import import_module
from importlib.util import find_spec


def has_etcd_extra() -> bool:
    if any(find_spec(name) is None for name in ("hpack", "google", "google.protobuf")):
        return False
    # Users of python-etcd3 pin protobuf 3, which cannot build our messages.
    return hasattr(import_module("google.protobuf.message_factory"), "GetMessageClass")


def has_redis_extra() -> bool:
    """Only Lua scripts need it. All other Redis commands work without it."""
    return find_spec("lupa") is not None
