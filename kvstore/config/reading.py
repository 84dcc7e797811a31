"""From a text and environment variables to a `Config`, or to a `ConfigError` that can be acted on."""

import math
import re
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Any, get_args, get_type_hints

import msgspec

from kvstore.config.addresses import split_address
from kvstore.config.checks import contradictions
from kvstore.config.errors import ConfigError
from kvstore.config.settings import (
    NOT_SETTINGS,
    SECTIONS,
    SINGLE_VALUES,
    Config,
    NodeConfig,
    Section,
    Tls,
    TlsFiles,
)
from kvstore.config.yaml_scalars import schema_of
from kvstore.config.yaml_text import read_yaml, shown

ENVIRONMENT_PREFIX = "KVSTORE_"
_IN_FILE_ONLY = ("nodes", "tls", "auth")
_OPTIONS = ("config", "join", "node", "data", "client", "peer", "bind", "zone", "weight", "log_level")
"""Of kvstored. `host` and `token` are left out: programs that use the store often have such variables."""

_OF_A_SERVICE = re.compile(
    r"KVSTORE(_[A-Z0-9_]+?)?_"
    r"(SERVICE_HOST|SERVICE_PORT(_[A-Z0-9_]+)?|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?|PORT)"
)
"""Kubernetes puts such variables into every pod, for each Service: one named `kvstore-limits` gives
`KVSTORE_LIMITS_PORT=tcp://10.0.0.1:80`."""


def parse_config(
    content: str | bytes,
    *,
    file: str = "cluster.yaml",
    environment: Mapping[str, str] | None = None,
    is_founded: bool = False,
) -> Config:
    """Read a configuration. `file` is only named in messages. `is_founded`: it is for a member of a cluster
    that exists. Raises `ConfigError`."""
    tree = read_yaml(content, file, schema_of(Config))
    if not isinstance(tree, dict):
        raise ConfigError(file, "", f"expected a mapping with cluster and nodes, found {shown(tree)}")
    if tree.get("auth") is not None:
        raise ConfigError(
            file,
            "auth",
            "expected it to be left out: authentication is turned on by `kvctl auth enable`",
        )
    for name in NOT_SETTINGS:
        if name in tree:
            raise ConfigError(file, name, "no such setting")
    # A section whose lines are all commented out is an empty value in YAML.
    sections = (*SECTIONS, "tls")
    tree = {name: value for name, value in tree.items() if name not in sections or value is not None}
    tree, variables, unused = _override(tree, environment or {}, file)
    try:
        config = msgspec.convert(tree | {"file": file, "variables": variables, "unused": unused}, Config)
    except msgspec.ValidationError as error:
        raise _explained(error, tree, file) from None
    config = _with_default_hosts(config)
    for path, problem in contradictions(config, is_founded=is_founded):
        raise ConfigError(file, path, problem + config.origin(path))
    return config


def _with_default_hosts(config: Config) -> Config:
    nodes = []
    for number, node in enumerate(config.nodes):
        hosts = {}
        for name in ("client", "peer", "resp"):
            address = getattr(node, name)
            if address is None:
                continue
            try:
                hosts[name], _ = split_address(address)
            except ValueError as error:
                raise ConfigError(config.file, f"nodes[{number}].{name}", str(error)) from None
        nodes.append(msgspec.structs.replace(node, host=node.host or hosts["peer"]))
    return msgspec.structs.replace(config, nodes=tuple(nodes))


def _override(
    tree: dict[str, Any], environment: Mapping[str, str], file: str
) -> tuple[dict[str, Any], dict[str, str], list[str]]:
    """The tree with the values that the environment sets, converted to the types of their fields; which
    variable set which path; and those that set nothing although they look like it."""
    variables: dict[str, str] = {}
    unused = []
    for variable in sorted(environment):
        name = variable.removeprefix(ENVIRONMENT_PREFIX).lower()
        if name == variable.lower() or _is_of_a_service(variable, environment[variable]):
            continue
        section, _, key = name.partition("_")
        if name in SINGLE_VALUES:
            tree = tree | {name: _converted(Config, name, variable, environment[variable])}
            variables[name] = variable
        elif section in SECTIONS:
            if key not in SECTIONS[section].__struct_fields__:
                raise ConfigError(f"environment variable {variable}", "", _unknown(key, SECTIONS[section]))
            value = _converted(SECTIONS[section], key, variable, environment[variable])
            present = tree.get(section)
            if present is not None and not isinstance(present, dict):
                raise ConfigError(file, section, f"expected a mapping, found {shown(present)}")
            tree = tree | {section: (present or {}) | {key: value}}
            variables[f"{section}.{key}"] = variable
        elif name in _IN_FILE_ONLY:
            raise ConfigError(f"environment variable {variable}", "", f"{name} can only be set in {file}")
        elif section in _IN_FILE_ONLY:
            unused.append(f"{variable} sets nothing: {section} cannot be set by variables")
        elif name in _OPTIONS:
            unused.append(f"{variable} sets nothing: did you mean the option --{name.replace('_', '-')}?")
        elif close := get_close_matches(name, _settable(), n=1, cutoff=0.85):
            unused.append(f"{variable} sets nothing: did you mean {ENVIRONMENT_PREFIX}{close[0].upper()}?")
    return tree, variables, unused


def _is_of_a_service(variable: str, value: str) -> bool:
    match = _OF_A_SERVICE.fullmatch(variable)
    return match is not None and (match[2] != "PORT" or "://" in value)


def _settable() -> list[str]:
    """Every value that the environment can set, as its variable names it."""
    in_sections = [f"{name}_{key}" for name, each in SECTIONS.items() for key in each.__struct_fields__]
    return [*SINGLE_VALUES, *in_sections]


def _converted(struct: type[Section], name: str, variable: str, text: str) -> Any:
    wanted = get_type_hints(struct, include_extras=True)[name]
    try:
        value = msgspec.convert(text, wanted, strict=False)
    except msgspec.ValidationError as error:
        problem = f"{friendly(str(error), wanted)}, found {text!r}"
        raise ConfigError(f"environment variable {variable}", "", problem) from None
    if isinstance(value, float) and not math.isfinite(value):
        raise ConfigError(f"environment variable {variable}", "", f"expected a finite number, found {text!r}")
    return value


def _explained(error: msgspec.ValidationError, tree: dict[str, Any], file: str) -> ConfigError:
    """msgspec's message with our path, our words, and the value that was found."""
    message, _, quoted = str(error).partition(" - at ")
    path = quoted.strip("`").removeprefix("$").removeprefix(".")
    unknown = re.fullmatch(r"Object contains unknown field `(.*)`", message, re.DOTALL)
    if unknown:
        return ConfigError(file, path, _unknown(unknown[1], _struct_at(path)))
    missing = re.fullmatch(r"Object missing required field `(.*)`", message)
    if missing:
        return ConfigError(file, path, f"expected {missing[1]!r}, which is missing")
    found: Any = tree
    for step in re.findall(r"[^.\[\]]+", path):
        found = found[int(step)] if isinstance(found, list | tuple) else found[step]
    wanted = get_type_hints(_struct_at(path), include_extras=True).get(path.rpartition(".")[2])
    expected = friendly(message, wanted)
    is_unquoted = "a string" in expected and isinstance(found, bool | int | float)
    hint = ": put it in quotes" if is_unquoted else ""
    return ConfigError(file, path, f"{expected}, found {shown(found)}{hint}")


def _struct_at(path: str) -> type[Section]:
    head = re.split(r"[.\[]", path)[0]
    if head == "tls":
        return TlsFiles if path.startswith(("tls.client", "tls.peer")) else Tls
    return NodeConfig if head == "nodes" else SECTIONS.get(head, Config)


def _unknown(name: str, struct: type[Section]) -> str:
    known = [field for field in struct.__struct_fields__ if field not in NOT_SETTINGS]
    close = get_close_matches(name, known, n=1)
    hint = f"did you mean {close[0]!r}?" if close else f"known are {', '.join(known)}"
    return f"no such setting {name!r}: {hint}"


_WORDS = {
    "`int`": "an integer",
    "`float`": "a number",
    "`str`": "a string",
    "`str | null`": "a string",
    "`bool`": "true or false",
    "`object`": "a mapping",
    "`object | null`": "a mapping",
    "`array`": "a list",
}


def friendly(message: str, wanted: Any) -> str:
    """What msgspec expected, in our words; `wanted` is the type of the field."""
    if message.startswith("Invalid enum value"):
        choices = get_args(get_args(wanted)[0])
        return f"expected one of {', '.join(map(repr, choices))}"
    if "matching regex" in message:
        return "expected a name of at most 64 letters, digits, '.', '_' or '-' that starts with no sign"
    message = message.partition(", got ")[0].replace("Expected", "expected", 1)
    for theirs, ours in _WORDS.items():
        message = message.replace(theirs, ours)
    return message
