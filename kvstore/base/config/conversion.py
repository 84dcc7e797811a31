"""Converts a YAML tree and environment variables to settings structs, for cluster.yaml and gateway.yaml."""

from collections.abc import Iterator, Mapping, Sequence
from difflib import get_close_matches
from functools import cache
from types import UnionType
from typing import Annotated, Any, ClassVar, Final, Literal, get_args, get_origin

import msgspec

from kvstore.base.config.errors import ConfigError
from kvstore.base.config.yaml_text import shown

_TYPE_NAMES: Final = {"int": "an integer", "float": "a number", "str": "a string", "bool": "true or false"}
_fields: Final = cache(msgspec.structs.fields)


class SettingsGroup(msgspec.Struct, frozen=True):
    """A mapping in a configuration file."""

    NOT_IN_FILE: ClassVar[tuple[str, ...]] = ()
    """Fields that the reader fills in, and that the file must not set."""


def convert(value: Any, wanted: Any, file: str, path: str = "") -> Any:
    """Convert the part of a tree at `path` to the type `wanted`. Raises `ConfigError` for the first mistake.

    The containers are walked here, because msgspec's errors do not give the path within a dict."""
    origin, arguments = get_origin(wanted), get_args(wanted)
    if origin is Annotated and not any(isinstance(each, msgspec.Meta | str) for each in arguments):
        return convert(value, arguments[0], file, path)
    if origin is UnionType and _is_group(arguments[0]):
        return None if value is None else convert(value, arguments[0], file, path)
    if _is_group(wanted):
        return _group(_mapping(value, file, path), wanted, file, path)
    if origin is dict:
        items = _mapping(value, file, path).items()
        return {name: convert(each, arguments[1], file, f"{path}.{name}") for name, each in items}
    if origin is tuple:
        if not isinstance(value, list):
            raise ConfigError(file, path, f"expected a list, found {shown(value)}")
        return tuple(convert(each, arguments[0], file, f"{path}[{n}]") for n, each in enumerate(value))
    return convert_scalar(value, wanted, file, path)


def convert_scalar(value: Any, wanted: Any, file: str, path: str, *, is_text: bool = False) -> Any:
    """Convert one value to the type `wanted`. With `is_text`, numbers are parsed from strings. A type that
    msgspec does not know must have a `parse` method."""
    try:
        return msgspec.convert(value, wanted, strict=not is_text, dec_hook=lambda kind, raw: kind.parse(raw))
    except UnicodeEncodeError:
        expected = "expected valid Unicode"
    except msgspec.ValidationError as error:
        expected = _expectation(str(error), wanted)
    is_unquoted = "a string" in expected and isinstance(value, int | float)
    hint = ": put it in quotes" if is_unquoted else ""
    raise ConfigError(file, path, f"{expected}, found {shown(value)}{hint}")


def no_such_setting(name: str, group: type[SettingsGroup]) -> str:
    known = [each for each in group.__struct_fields__ if each not in group.NOT_IN_FILE]
    close = get_close_matches(name, known, n=1)
    hint = f"did you mean {close[0]!r}?" if close else f"known are {', '.join(known)}"
    return f"no such setting {shown(name)}: {hint}"


def variables_of(environment: Mapping[str, str], prefix: str) -> Iterator[tuple[str, str, str]]:
    """Yield each variable that has the prefix, the rest of its name in lower case, and its value."""
    for variable, text in sorted(environment.items()):
        if variable.startswith(prefix):
            yield variable, variable.removeprefix(prefix).lower(), text


def override(tree: dict[str, Any], path: str, value: Any, file: str) -> None:
    """Set the value at `path`, which is `name` or `section.name`."""
    section, _, name = path.rpartition(".")
    if section:
        # The section is copied, because a YAML alias may share it with another part of the tree.
        present = {} if tree.get(section) is None else _mapping(tree[section], file, section)
        name, value = section, present | {name: value}
    tree[name] = value


def misspelling(variable: str, prefix: str, names: Sequence[str]) -> list[str]:
    """A warning if the unknown `variable` resembles one of the known `names`, otherwise an empty list."""
    close = get_close_matches(variable.removeprefix(prefix).lower(), names, n=1, cutoff=0.85)
    return [f"{variable} sets nothing: did you mean {prefix}{each.upper()}?" for each in close]


def _is_group(wanted: Any) -> bool:
    return isinstance(wanted, type) and issubclass(wanted, SettingsGroup)


def _mapping(value: Any, file: str, path: str) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise ConfigError(file, path, f"expected a mapping, found {shown(value)}")
    return value


def _group(given: dict[str, Any], group: type[SettingsGroup], file: str, path: str) -> SettingsGroup:
    types = {field.name: field.type for field in _fields(group)}
    values = {}
    for name, value in given.items():
        where = f"{path}.{name}" if path else name
        if name in group.NOT_IN_FILE:
            raise ConfigError(file, where, "no such setting")
        if name not in types:
            raise ConfigError(file, path, no_such_setting(name, group))
        values[name] = convert(value, types[name], file, where)
    for field in _fields(group):
        if field.required and field.name not in values:
            raise ConfigError(file, path, f"expected {field.name!r}, which is missing")
    return group(**values)


def _expectation(message: str, wanted: Any) -> str:
    """Reword msgspec's error message for operators."""
    if Literal["auto"] in get_args(wanted) and not message.startswith("Expected `int` "):
        return "expected an integer or auto"
    if message.startswith("Invalid enum value"):
        while not isinstance(get_args(wanted)[0], str):  # find the Literal in a union or an Annotated
            wanted = get_args(wanted)[0]
        return f"expected one of {', '.join(map(repr, get_args(wanted)))}"
    if "matching regex" in message:
        return "expected a name of at most 64 letters, digits, '.', '_' or '-' that starts with no sign"
    message = message.partition(", got ")[0].replace("Expected", "expected", 1).replace(" | null`", "`")
    message = message.replace("`str | array`", "a string or a list of strings")
    for name, words in _TYPE_NAMES.items():
        message = message.replace(f"`{name}`", words)
    return message
