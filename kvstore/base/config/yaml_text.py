"""Parses YAML into a tree of plain values. Every failure is a `ConfigError` with a helpful message."""

import math
import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple, NoReturn

import yaml

from kvstore.base.config.errors import ConfigError
from kvstore.base.config.yaml_scalars import Ambiguous, Checked, Expected, Schema, intended_value
from kvstore.base.user_files import text_of

DEPTH_MAX: Final = 210
"""Maximum nesting of lists and mappings. It leaves room for the highest `limits.document_depth_max`."""
ALIASED_BYTES_MAX: Final = 32 << 20
"""Maximum growth of a file when its aliases are expanded."""
NUMBER_CHARS_MAX: Final = 1000
_VALUE_BYTES: Final = 8
"""Size that is charged for each value, in addition to its text."""

_TAG: Final = "tag:yaml.org,2002:"
_NUMERAL: Final = "numeral"
"""Our tag for the numbers that YAML 1.1 takes for text, like `089`, `1e3` and `-.5`."""
_LIKE_A_NUMBER: Final = re.compile(r"[-+]?(0\d++|\.\d++|(\d++\.?\d*+|\.\d++)[eE][-+]?\d++)\Z", re.ASCII)
_TYPED: Final = frozenset({_NUMERAL, *(_TAG + name for name in ("null", "bool", "int", "float"))})
_TEXT: Final = frozenset(_TAG + name for name in ("str", "timestamp", "binary", "value", "merge"))
_CONTAINERS: Final = frozenset(_TAG + name for name in ("map", "seq"))
_CURLY_QUOTES: Final = tuple("\u2018\u201a\u201c\u201d\u201e\u00ab\u00bb")
"""Without U+2019, which begins some words as their apostrophe."""
_TOO_DEEP: Final = f"values are nested more than {DEPTH_MAX} levels deep"


def read_yaml(content: str | bytes, file: str, schema: Schema = Expected.SETTING, *, null: Any = None) -> Any:
    """Return a tree that JSON can represent: keys are unique strings, numbers are finite, dates are strings.

    `file` is only used in messages. `schema` says which kind of value each position expects. `null` is the
    value of the word `null`; a blank is always None. Raises `ConfigError`."""
    try:
        text = content if isinstance(content, str) else text_of(content)
    except ValueError as error:
        raise ConfigError(file, "", str(error)) from None
    root = _composed(text, file)
    return None if root is None else _Builder(text, file, null).build(root, schema, "", 0).value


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


# --- from text to nodes --------------------------------------------------------------------------


class _Composer(yaml.SafeLoader):
    """A loader that limits the nesting depth, so that Python's stack cannot overflow."""

    depth = 0

    def descend_resolver(self, current_node: Any, current_index: Any) -> None:
        self.depth += 1
        if self.depth > DEPTH_MAX + 1:
            raise yaml.MarkedYAMLError(problem=_TOO_DEEP, problem_mark=current_node.start_mark)

    def ascend_resolver(self) -> None:
        self.depth -= 1


_Composer.add_implicit_resolver(_NUMERAL, _LIKE_A_NUMBER, "+-.0123456789")


def _composed(text: str, file: str) -> yaml.Node | None:
    try:
        root: yaml.Node | None = yaml.compose(text, _Composer)
    except yaml.reader.ReaderError as error:
        line, found = text.count("\n", 0, error.position) + 1, text[error.position]
        raise ConfigError(
            file, "", f"expected YAML: line {line} holds U+{ord(found):04X}: remove it"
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

    def __init__(self, text: str, file: str, null: Any) -> None:
        self._file = file
        self._null = null
        self._size_max = ALIASED_BYTES_MAX + _VALUE_BYTES * len(text)
        self._built: dict[tuple[yaml.Node, int], _Built] = {}
        self._constructor = yaml.constructor.SafeConstructor()

    def build(self, node: yaml.Node, schema: Schema, path: str, depth: int) -> _Built:
        if isinstance(node, yaml.ScalarNode):
            value = self._scalar(node, Expected.SETTING if isinstance(schema, Mapping) else schema, path)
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
        parts = [self.build(each, schema, f"{path}[{at}]", depth) for at, each in enumerate(node.value)]
        return self._container(node, [part.value for part in parts], parts)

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

    def _scalar(self, node: yaml.ScalarNode, schema: Expected | Checked, path: str) -> Any:
        text: str = node.value
        if node.tag not in _TEXT:
            return self._typed(node, schema.expected if isinstance(schema, Checked) else schema, path)
        if node.style is None and text.startswith(_CURLY_QUOTES):
            self._doubt(node, path, "begins with a curly quote: put it in straight quotes")
        if node.style is None and isinstance(schema, Checked) and (mistake := schema.mistake_in(text)):
            self._doubt(node, path, f"{mistake}, or put it in quotes if it is text")
        try:
            # JSON writes a character above U+FFFF as a pair of surrogate escapes, which PyYAML does not join.
            return text if text.isascii() else text.encode("utf-16", "surrogatepass").decode("utf-16")
        except UnicodeDecodeError:
            self._refuse(node, f"{shown(text)} has half of a surrogate pair")

    def _typed(self, node: yaml.ScalarNode, expected: Expected, path: str) -> Any:
        text: str = node.value
        if node.tag not in _TYPED:
            self._refuse(node, f"the tag {shown(node.tag)} is not supported")
        if len(text) > NUMBER_CHARS_MAX:
            self._refuse(node, f"a number may have at most {NUMBER_CHARS_MAX} characters: put text in quotes")
        try:
            construct = self._constructor.yaml_constructors.get(node.tag)
            value = construct(self._constructor, node) if construct else text
            if value is None:
                return self._null if text else None
            meant = intended_value(text, value, expected)
        except Ambiguous as error:
            self._doubt(node, path, str(error))
        except ValueError, LookupError, OverflowError:
            self._refuse(
                node, f"{shown(text)} is not a valid {node.tag.removeprefix(_TAG)}: put text in quotes"
            )
        if isinstance(meant, float) and not math.isfinite(meant):
            line = node.start_mark.line + 1
            raise ConfigError(self._file, path, f"expected a finite number, found {meant} in line {line}")
        return meant

    def _doubt(self, node: yaml.Node, path: str, problem: str) -> NoReturn:
        where = _position(node.start_mark)
        raise ConfigError(self._file, path, f"{where}: {shown(node.value)} {problem}") from None

    def _refuse(self, node: yaml.Node, problem: str) -> NoReturn:
        raise ConfigError(self._file, "", f"expected YAML: {_position(node.start_mark)}: {problem}") from None
