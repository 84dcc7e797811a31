"""Writes a configuration as the text of a cluster.yaml."""

from typing import Any

import msgspec
import yaml

from kvstore.base.config.settings import SECTIONS, SINGLE_VALUES, Config, Tls


def as_tree(config: Config) -> dict[str, Any]:
    """The top-level values, and every other setting that differs from its default. `nodes` and the settings
    of `NOT_PASSED_ON` are left out."""
    tree = config.single_values()
    for name, struct in SECTIONS.items():
        values, defaults = msgspec.structs.asdict(getattr(config, name)), struct()
        if changed := {key: value for key, value in values.items() if value != getattr(defaults, key)}:
            tree[name] = changed
    if config.has_lease_ms:
        tree.setdefault("timeouts", {})["lease_ms"] = config.timeouts.lease_ms
    if config.has_script_ms_max:
        tree.setdefault("redis", {})["script_ms_max"] = config.redis.script_ms_max
    for name in config.set_redis_limits:
        tree.setdefault("redis", {})[name] = getattr(config.redis, name)
    if config.browser_hosts:
        tree["browser_hosts"] = list(config.browser_hosts)
    if config.tls != Tls():
        tree["tls"] = {key: value for key, value in msgspec.to_builtins(config.tls).items() if value}
    return tree


def by_path(config: Config) -> dict[str, Any]:
    """The settings of `as_tree` that can change after the founding, by paths like `limits.key_bytes_max`."""
    found: dict[str, Any] = {}
    for name, value in as_tree(config).items():
        if isinstance(value, dict):
            found |= {f"{name}.{key}": each for key, each in value.items()}
        elif name not in SINGLE_VALUES:
            found[name] = value
    return found


def as_yaml(tree: dict[str, Any], comment: str) -> str:
    return f"# {comment}\n{yaml.safe_dump(tree, sort_keys=False, default_flow_style=None, width=1000)}"
