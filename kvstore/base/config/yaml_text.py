"""Parses YAML into a tree of plain values. Every failure is a `ConfigError` with a helpful message."""

import codecs
import json
import math
import re
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, NoReturn

import yaml

from kvstore.base.config.errors import ConfigError
from kvstore.base.config.yaml_scalars import Expected, Schema, intended_value

DEPTH_MAX: Final = 210
"""Maximum nesting of lists and mappings. It leaves room for the highest `limits.document_depth_max`."""
ALIASED_BYTES_MAX: Final = 32 << 20
"""Maximum growth of a file when its aliases are expanded."""
_VALUE_BYTES: Final = 8
"""Size that is charged for each value, in addition to its text."""

_TAG: Final = "tag:yaml.org,2002:"
_TYPED: Final = frozenset(_TAG + name for name in ("null", "bool", "int", "float"))
_TEXT: Final = frozenset(_TAG + name for name in ("str", "timestamp", "binary", "value", "merge"))
_CONTAINERS: Final = frozenset(_TAG + name for name in ("map", "seq"))
_CODE: Final = re.compile(r"0[0-9]+")
_SAVE_AS: Final = "save the file again as UTF-8"
_TOO_DEEP: Final = f"values are nested more than {DEPTH_MAX} levels deep"


def read_yaml(
    content: str | bytes,
    file: str,
    schema: Schema = Expected.SETTING,
    warn: Callable[[str], None] = lambda warning: None,
    null: Any = None,
) -> Any:
    """Return a tree that JSON can represent: keys are unique strings, numbers are finite, dates are strings.

    `file` is only used in messages. `schema` marks the positions where text is expected. `warn` is called for
    each value that may not be read as intended. `null` is the value of the word `null`; a blank is always
    None. Raises `ConfigError`."""
    text = content if isinstance(content, str) else _decoded(content, file)
    root = _composed(text, file)
    return None if root is None else _Builder(text, file, warn, null).build(root, schema, "", 0).value


def shown(value: Any) -> str:
    """Describe a value briefly, for an error message."""
    if value is None:
        return "nothing"
    if isinstance(value, dict):
        return "a mapping"
    if isinstance(value, list):
        return "a list"
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:57]}..."


# --- from bytes to nodes -------------------------------------------------------------------------


def _decoded(content: bytes, file: str) -> str:
    """Decode as UTF-16 if there is such a byte-order mark, otherwise as UTF-8."""
    marks = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
    try:
        return content.decode("utf-16" if content.startswith(marks) else "utf-8-sig")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ConfigError(file, "", f"expected UTF-8 text, which line {line} is not: {_SAVE_AS}") from None


class _Composer(yaml.SafeLoader):
    """A loader that limits the nesting depth, so that Python's stack cannot overflow."""

    depth = 0

    def descend_resolver(self, current_node: Any, current_index: Any) -> None:
        self.depth += 1
        if self.depth > DEPTH_MAX + 1:
            raise yaml.MarkedYAMLError(problem=_TOO_DEEP, problem_mark=current_node.start_mark)

    def ascend_resolver(self) -> None:
        self.depth -= 1


def _composed(text: str, file: str) -> yaml.Node | None:
    try:
        root: yaml.Node | None = yaml.compose(text, _Composer)
    except yaml.reader.ReaderError as error:
        line, found = text.count("\n", 0, error.position) + 1, text[error.position]
        # UTF-16 without a byte-order mark looks like text with a NUL beside every letter.
        remedy = _SAVE_AS if found == "\0" else "remove it"
        raise ConfigError(
            file, "", f"expected YAML: line {line} holds U+{ord(found):04X}: {remedy}"
        ) from None
    except yaml.MarkedYAMLError as error:
        problem = f"{error.problem}{_hint(text, error.problem or '')}"
        if error.context and error.context_mark and error.problem_mark:
            # An unclosed quote or bracket is detected only lines later, so also name the line where it opens.
            began = error.context_mark.line
            problem += f" ({error.context} in line {began + 1})" if began != error.problem_mark.line else ""
        raise ConfigError(file, "", f"expected YAML: {_position(error.problem_mark)}: {problem}") from None
    except (RecursionError, ValueError, OverflowError) as error:
        raise ConfigError(file, "", f"expected YAML: {error}") from None
    return root


def _position(mark: Any) -> str:
    return f"line {mark.line + 1}, column {mark.column + 1}"


def _hint(text: str, problem: str) -> str:
    """A hint about tabs and no-break spaces, which are invisible in an editor."""
    if r"'\t'" in problem:
        return ": use spaces instead of tabs"
    if "\u00a0" in text:
        line = text.count("\n", 0, text.index("\u00a0")) + 1
        return f"; line {line} has a no-break space, use a plain one"
    return ""


# --- from nodes to values ------------------------------------------------------------------------


class _Built(NamedTuple):
    value: Any
    size: int
    """The size in bytes with all aliases expanded."""
    depth: int


class _Builder:
    """Converts parsed YAML nodes to plain values. Each node is converted only once per schema, so that a file
    whose aliases expand enormously is rejected without being expanded."""

    def __init__(self, text: str, file: str, warn: Callable[[str], None], null: Any) -> None:
        self._file = file
        self._null = null
        self._warn = warn
        self._words = frozenset(re.findall(r"\b(?:YES|OFF)\b", text))
        self._size_max = ALIASED_BYTES_MAX + _VALUE_BYTES * len(text)
        self._built: dict[tuple[yaml.Node, int], _Built] = {}
        self._constructor = yaml.constructor.SafeConstructor()

    def build(
        self, node: yaml.Node, schema: Schema, path: str, depth: int, *, is_among_text: bool = False
    ) -> _Built:
        if isinstance(node, yaml.ScalarNode):
            expected = schema if isinstance(schema, Expected) else Expected.SETTING
            value = self._scalar(node, expected, path, is_among_text)
            return _Built(value, _VALUE_BYTES + len(node.value), 0)
        if node.tag not in _CONTAINERS:
            self._refuse(node, f"the tag {shown(node.tag)} is not supported")
        built = self._built.get((node, id(schema)))
        # This check also stops an alias that refers to its own anchor.
        if depth + (1 if built is None else built.depth) > DEPTH_MAX:
            self._refuse(node, _TOO_DEEP)
        if built is None:
            build = self._list if isinstance(node, yaml.SequenceNode) else self._mapping
            built = self._built[node, id(schema)] = build(node, schema, path, depth + 1)
        return built

    def _list(self, node: yaml.Node, schema: Schema, path: str, depth: int) -> _Built:
        has_text = any(each.tag in _TEXT for each in node.value)
        parts = [
            self.build(each, schema, f"{path}[{number}]", depth, is_among_text=has_text)
            for number, each in enumerate(node.value)
        ]
        values = [part.value for part in parts]
        if schema is Expected.EQUAL and any(type(each) is str and _CODE.fullmatch(each) for each in values):
            for each, value in zip(node.value, values, strict=True):
                if type(value) is int:
                    problem = f'{value} is a number among codes with leading zeros: write "{value}"'
                    self._warn(str(self._error(each, path, problem)))
        return self._container(node, values, parts)

    def _mapping(self, node: yaml.Node, schema: Schema, path: str, depth: int) -> _Built:
        merged: dict[str, Any] = {}
        own: dict[str, Any] = {}
        parts = []
        size = 0
        for key_node, value_node in node.value:
            if key_node.tag == f"{_TAG}merge":
                part = self.build(value_node, schema, path, depth)
                for each in reversed(part.value) if isinstance(part.value, list) else [part.value]:
                    if not isinstance(each, dict):
                        self._refuse(value_node, f"<< takes mappings, found {shown(each)}")
                    merged |= each
            else:
                key = self._key(key_node, path, own)
                inner = schema
                if isinstance(schema, Mapping):
                    inner = schema.get(key) or schema.get("*", Expected.SETTING)
                part = self.build(value_node, inner, f"{path}.{key}" if path else key, depth)
                own[key] = part.value
            parts.append(part._replace(size=part.size + len(key_node.value)))
            size = self._bounded(node, size + parts[-1].size)
        return self._container(node, merged | own, parts)

    def _container(self, node: yaml.Node, value: Any, parts: list[_Built]) -> _Built:
        size = self._bounded(node, _VALUE_BYTES + sum(part.size for part in parts))
        return _Built(value, size, 1 + max((part.depth for part in parts), default=0))

    def _bounded(self, node: yaml.Node, size: int) -> int:
        if size > self._size_max:
            self._refuse(node, f"its aliases stand for more than {ALIASED_BYTES_MAX >> 20} MiB")
        return size

    def _key(self, node: yaml.Node, path: str, earlier: dict[str, Any]) -> str:
        if not isinstance(node, yaml.ScalarNode):
            self._refuse(node, "a key must be a name, found a list or a mapping")
        key = self._scalar(node, Expected.TEXT, path)
        if not isinstance(key, str):
            problem = f"expected names as keys, found {shown(key)} in line {node.start_mark.line + 1}"
            raise ConfigError(self._file, path, f"{problem}: put it in quotes")
        if key in earlier:
            line = node.start_mark.line + 1
            raise ConfigError(self._file, "", f"expected YAML: line {line}: {shown(key)} is given twice")
        return key

    def _scalar(self, node: yaml.Node, expected: Expected, path: str, is_among_text: bool = False) -> Any:
        text: str = node.value
        if node.tag in _TEXT:
            try:
                # JSON writes a character above U+FFFF as a pair of surrogate escapes, which PyYAML does not
                # join.
                return text if text.isascii() else text.encode("utf-16", "surrogatepass").decode("utf-16")
            except UnicodeDecodeError:
                self._refuse(node, f"{shown(text)} has half of a surrogate pair")
        if node.tag not in _TYPED:
            self._refuse(node, f"the tag {shown(node.tag)} is not supported")
        try:
            value = self._constructor.yaml_constructors[node.tag](self._constructor, node)
            if value is None:
                return self._null if text else None
            str(value)  # raises ValueError for an integer with thousands of digits
            meant, is_ambiguous = intended_value(
                text, value, expected, self._words, is_among_text=is_among_text
            )
        except (ValueError, LookupError, OverflowError):
            self._refuse(
                node, f"{shown(text)} is not a valid {node.tag.removeprefix(_TAG)}: put text in quotes"
            )
        if isinstance(meant, float) and not math.isfinite(meant):
            line = node.start_mark.line + 1
            raise ConfigError(self._file, path, f"expected a finite number, found {value} in line {line}")
        if is_ambiguous:
            other = text if meant == value else value
            problem = f"{text} is read as {json.dumps(meant)}: write it like that, or {json.dumps(other)}"
            self._warn(str(self._error(node, path, f"{problem} if you mean that")))
        return meant

    def _error(self, node: yaml.Node, path: str, problem: str) -> ConfigError:
        return ConfigError(self._file, path, f"{_position(node.start_mark)}: {problem}")

    def _refuse(self, node: yaml.Node, problem: str) -> NoReturn:
        raise ConfigError(self._file, "", f"expected YAML: {_position(node.start_mark)}: {problem}") from None
