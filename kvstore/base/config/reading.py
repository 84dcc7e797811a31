"""Parses cluster.yaml and the KVSTORE_ environment variables into a `Config`."""

import re
from collections.abc import Mapping
from typing import Any, get_type_hints

import msgspec

from kvstore.base.config import conversion
from kvstore.base.config.addresses import split_address
from kvstore.base.config.auto_shards import AUTO, shards_for
from kvstore.base.config.blanks import check_blanks
from kvstore.base.config.checks import contradictions
from kvstore.base.config.errors import ConfigError
from kvstore.base.config.settings import (
    AUTO_SETTINGS,
    NOT_PASSED_ON,
    SECTIONS,
    SINGLE_VALUES,
    Config,
    describe_settings,
)
from kvstore.base.config.yaml_scalars import schema_of
from kvstore.base.config.yaml_text import read_yaml, shown

ENVIRONMENT_PREFIX = "KVSTORE_"
_PATHS = (*SINGLE_VALUES, "browser_hosts", *NOT_PASSED_ON, *(path for path, _, _ in describe_settings()))
SETTABLE = {path.replace(".", "_"): path for path in _PATHS}
"""The path of each setting, by the name of its environment variable (in lower case, without the prefix)."""
MAY_BE_EMPTY = ("nodes.resp", "nodes.etcd", "nodes.bind", "tls.client", "tls.client.ca", "tls.peer")
"""The settings that may be left blank in the file, and then count as left out. Whole sections may be blank
too."""
_IN_FILE_ONLY = ("nodes", "tls", "auth")
_OPTIONS = (
    "config",
    "join",
    "node",
    "data",
    "client",
    "peer",
    "bind",
    "zone",
    "weight",
    "cores",
    "log_level",
)
"""Options of kvstored that may be mistaken for variables. `host` and `token` are left out, because client
programs often use KVSTORE_HOST and KVSTORE_TOKEN for their own purposes."""

_OF_A_SERVICE = re.compile(
    r"KVSTORE(_[A-Z0-9_]+?)?_"
    r"(SERVICE_HOST|SERVICE_PORT(_[A-Z0-9_]+)?|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?|PORT)"
)
"""Kubernetes sets these variables in every pod, for each Service. A Service named `kvstore-limits` gives
`KVSTORE_LIMITS_PORT=tcp://10.0.0.1:80`, which must not be read as a setting."""


def parse_config(
    content: str | bytes,
    *,
    file: str = "cluster.yaml",
    environment: Mapping[str, str] | None = None,
    is_founded: bool = False,
) -> Config:
    """Parse and validate a configuration. Raises `ConfigError`.

    `file` is only used in messages. Pass `is_founded` if the node is already a member of a cluster."""
    schema = schema_of(Config)
    tree = read_yaml(content, file, schema)
    if not isinstance(tree, dict):
        raise ConfigError(file, "", f"expected a mapping with cluster and nodes, found {shown(tree)}")
    if tree.pop("auth", None) is not None:
        problem = "expected it to be left out: authentication is turned on by `kvctl auth enable`"
        raise ConfigError(file, "auth", problem)
    # A section whose lines are all commented out is an empty value in YAML.
    sections = (*SECTIONS, "tls")
    tree = {name: value for name, value in tree.items() if name not in sections or value is not None}
    variables, unused = _apply_environment(tree, environment or {}, file)
    _leave_out_auto(tree, variables, file)
    word = tree.pop("shards") if isinstance(tree.get("shards"), str) else None
    config: Config = conversion.convert(tree, Config, file)
    check_blanks(content, file, schema, tree, (*MAY_BE_EMPTY, *sections, "auth", *variables))
    config = _with_default_hosts(
        msgspec.structs.replace(config, file=file, variables=variables, unused=unused)
    )
    if "lease_ms" in tree.get("timeouts", ()):
        config = msgspec.structs.replace(config, has_lease_ms=True)
    if "script_ms_max" in tree.get("redis", ()):
        config = msgspec.structs.replace(config, has_script_ms_max=True)
    for name in ("reply_bytes_max", "write_bytes_max"):
        if name in tree.get("redis", ()) and not config.sets_redis_limit(name):
            config = msgspec.structs.replace(config, set_redis_limits=(*config.set_redis_limits, name))
    if word == AUTO:
        shards = shards_for(len(config.nodes), config.replication)
        config = msgspec.structs.replace(config, shards=shards, has_auto_shards=True)
    elif word is not None:
        problem = f"expected a power of two or {AUTO}, found {shown(word)}{config.origin('shards')}"
        raise ConfigError(file, "shards", problem)
    for path, problem in contradictions(config, is_founded=is_founded):
        raise ConfigError(file, path, problem + config.origin(path))
    return config


def _leave_out_auto(tree: dict[str, Any], variables: Mapping[str, str], file: str) -> None:
    for path in AUTO_SETTINGS:
        section, _, name = path.partition(".")
        if isinstance(given := tree.get(section), dict) and isinstance(word := given.get(name), str):
            if word != AUTO:
                where = (f"environment variable {variables[path]}", "") if path in variables else (file, path)
                raise ConfigError(*where, f"expected an integer or {AUTO}, found {shown(word)}")
            tree[section] = {each: value for each, value in given.items() if each != name}


def _with_default_hosts(config: Config) -> Config:
    nodes = []
    for number, node in enumerate(config.nodes):
        hosts = {}
        for name in ("client", "peer", "resp", "etcd"):
            address = getattr(node, name)
            if address is None:
                continue
            try:
                hosts[name], _ = split_address(address)
            except ValueError as error:
                raise ConfigError(config.file, f"nodes[{number}].{name}", str(error)) from None
        nodes.append(msgspec.structs.replace(node, host=node.host or hosts["peer"]))
    return msgspec.structs.replace(config, nodes=tuple(nodes))


def _apply_environment(
    tree: dict[str, Any], environment: Mapping[str, str], file: str
) -> tuple[dict[str, str], tuple[str, ...]]:
    """Override values in `tree`. Return the values for `Config.variables` and `Config.unused`."""
    variables = {}
    unused = []
    for variable, name, text in conversion.variables_of(environment, ENVIRONMENT_PREFIX):
        if _is_of_a_service(variable, text):
            continue
        source = f"environment variable {variable}"
        section, _, key = name.partition("_")
        if name in (
            "browser_hosts",
            "placement_leader_zones",
            "redis_master_names",
            "redis_outside_addresses",
        ):
            conversion.override(tree, SETTABLE[name], text.replace(",", " ").split(), file)
            variables[SETTABLE[name]] = variable
        elif path := SETTABLE.get(name):
            hints = get_type_hints(SECTIONS.get(section, Config), include_extras=True)
            wanted = (
                str
                if path in ("shards", *AUTO_SETTINGS) and text.isalpha()
                else hints[path.rpartition(".")[2]]
            )
            value = conversion.convert_scalar(text, wanted, source, "", is_text=True)
            conversion.override(tree, path, value, file)
            variables[path] = variable
        elif section in ("etcd", "redis"):
            # Not an error: programs use names like KVSTORE_ETCD_ENDPOINTS and KVSTORE_REDIS_URL themselves.
            unused.append(f"{variable} sets nothing: {conversion.no_such_setting(key, SECTIONS[section])}")
        elif section in SECTIONS:
            raise ConfigError(source, "", conversion.no_such_setting(key, SECTIONS[section]))
        elif name in _IN_FILE_ONLY:
            raise ConfigError(source, "", f"{name} can only be set in {file}")
        elif section in _IN_FILE_ONLY:
            unused.append(f"{variable} sets nothing: {section} cannot be set by variables")
        elif name in _OPTIONS:
            unused.append(f"{variable} sets nothing: did you mean the option --{name.replace('_', '-')}?")
        else:
            unused += conversion.misspelling(variable, ENVIRONMENT_PREFIX, list(SETTABLE))
    return variables, tuple(unused)


def _is_of_a_service(variable: str, value: str) -> bool:
    match = _OF_A_SERVICE.fullmatch(variable)
    return match is not None and (match[2] != "PORT" or "://" in value)
