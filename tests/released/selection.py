"""Chooses the tests of the last release that show what its users rely on.

A test counts together with all statements of its file that it needs: imports, helpers, fixtures, constants.

A test in `FOLDERS` is taken if:

- It imports only `kvstore.client`, `.apps`, `.errors` and `.testing`, uses no private attribute, and
  patches nothing. Its helpers obey the same rule for imports, except `live_cluster.py`, for which it gets
  today's helpers.
- It was in the default suite, does not sleep for a fixed time, and does not measure processor time. All
  pages count, also the slow ones.
- Today's tree lacks the same code, comments and `slow` aside. A page runs unless one of today's has all its
  examples.
"""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from tests.support.pages import blocks_of

FOLDERS = ("tests/unit/client", "tests/unit/apps", "tests/integration")
PAGE_TESTS = "tests/integration/test_pages.py"
PUBLIC = re.compile(r"kvstore(\.(client|apps|apps\.limits_storage|errors|testing))?")
FOR_HELPERS = re.compile(r"chaos\.targets(\.cluster|\.local)?")
"""What fake nodes and the starters of real ones need."""
LIVE_CLUSTER = "tests.support.live_cluster"
"""It assembles nodes from their parts, so a release's tests get today's form of it."""
OF_OTHER_RELEASES = "tests.support.releases"
"""A test that imports this is about the releases before its own."""
NOT_BY_DEFAULT = re.compile(r"mark\.(slow|chaos|compose|soak|bench|programs)\b")


class TestFile:
    __test__ = False

    def __init__(self, source: str) -> None:
        self._lines = source.splitlines(keepends=True)
        self.statements = [part for each in ast.parse(source).body for part in _split(each)]
        self._for_all = [each for each in self.statements if self._is_for_all(each)]
        self.tests = [each for each in self.statements if re.match("test_|Test", getattr(each, "name", ""))]

    def text_of(self, statement: ast.stmt) -> str:
        if isinstance(statement, ast.Import | ast.ImportFrom):
            return ast.unparse(statement) + "\n"
        first = min(each.lineno for each in (statement, *getattr(statement, "decorator_list", ())))
        return "".join(self._lines[first - 1 : statement.end_lineno])

    def needed_by(self, test: ast.stmt) -> list[ast.stmt]:
        """The test, and the statements without which it would not run as it did."""
        needed = [test, *self._for_all]
        for statement in needed:
            used = _names_in(statement)
            needed += [each for each in self.statements if _defined_by(each) & used and each not in needed]
        return needed

    def reduced_to(self, kept: set[ast.stmt]) -> str:
        return "".join(self.text_of(each) for each in self.statements if each in kept)

    def _is_for_all(self, statement: ast.stmt) -> bool:
        is_autouse = isinstance(statement, ast.FunctionDef) and "autouse=True" in self.text_of(statement)
        registers = isinstance(statement, ast.Import) and statement.names[0].name.startswith("kvstore.")
        # The fixtures of this module need each other.
        has_fixtures = getattr(statement, "module", "") == "tests.support.either_client"
        return (
            is_autouse or registers or has_fixtures or _defined_by(statement) <= {"pytestmark", "annotations"}
        )


def select(root: Path, today: Path) -> list[str]:
    """Remove from the files of the release at `root` all tests but the chosen ones, and return the arguments
    that make pytest run those. `today` is today's tree."""
    known = {text for path in _test_code(today) for text in _texts_of(path.read_text())}
    arguments = []
    for path in _test_files(root):
        file, name, kept = TestFile(path.read_text()), str(path.relative_to(root)), set()
        for test in file.tests:
            needed = file.needed_by(test)
            code = [each for each in needed if not isinstance(each, ast.Import | ast.ImportFrom)]
            if name == PAGE_TESTS:
                same = [page for page in pages_of(root) if _is_kept(page, root, today)]
                arguments += [f"--deselect={name}::{test.name}[{page}]" for page in same]
            elif (
                (
                    all(_code_of(each) in known for each in code)
                    and all(_is_unchanged(each, root, today) for each in _pages_named(code, root))
                )
                or any(NOT_BY_DEFAULT.search(file.text_of(each)) for each in code)
                or any("os.times()" in file.text_of(each) for each in code)
                or _waits_blindly(test)
                or not _is_public(needed, root)
            ):
                continue
            kept.update(needed)
        if kept:
            path.write_text(file.reduced_to(kept))
            arguments.append(name)
    return arguments


@cache
def pages_of(root: Path) -> list[str]:
    return ["README.md", *(str(each.relative_to(root)) for each in sorted(root.glob("docs/**/*.md")))]


@cache
def _texts_of(source: str) -> list[str]:
    return [_code_of(each) for each in ast.parse(source).body]


def _code_of(statement: ast.stmt) -> str:
    """Without comments and docstrings. A test that was only moved to the slow set is unchanged too."""
    code = ast.unparse(ast.Module([statement], []))
    return re.sub(r'(?ms)^ *(@pytest\.mark\.slow\n|""".*?"""\n?)', "", code)


def _test_code(root: Path) -> list[Path]:
    """With the helpers, to which a statement may have moved."""
    return [path for folder in FOLDERS for path in (root / folder).rglob("*.py")]


def _test_files(root: Path) -> list[Path]:
    return [path for folder in FOLDERS for path in sorted((root / folder).rglob("test_*.py"))]


# --- what a test may use ---------------------------------------------------------------------------


def _is_public(statements: list[ast.stmt], root: Path) -> bool:
    nodes = [node for each in statements for node in ast.walk(each)]
    for node in nodes:
        match node:
            case ast.Attribute(attr="setattr", value=ast.Name("monkeypatch")):
                return False
            case ast.Attribute(attr=name) if re.match("_[^_]", name) and ast.unparse(node.value) != "self":
                return False
    return all(_may_import(module, root) for node in nodes for module in _modules_of(node, root))


def _waits_blindly(node: ast.AST) -> bool:
    """Whether it sleeps for a fixed time outside of a loop. On a busy machine such a test fails by chance."""
    match node:
        case ast.While() | ast.For():
            return False
        case ast.Call(func=ast.Attribute(attr="sleep"), args=[ast.Constant(seconds)]):
            return seconds > 0
    return any(map(_waits_blindly, ast.iter_child_nodes(node)))


@cache
def _may_import(module: str, root: Path) -> bool:
    if module == LIVE_CLUSTER:
        return True
    if module == OF_OTHER_RELEASES:
        return False
    if module.startswith("tests.support."):
        nodes = ast.walk(ast.parse((root / f"{module.replace('.', '/')}.py").read_text()))
        imported = {each for node in nodes for each in _modules_of(node, root)}
        return all(FOR_HELPERS.fullmatch(each) or _may_import(each, root) for each in imported)
    return bool(PUBLIC.fullmatch(module)) or module.partition(".")[0] not in ("kvstore", "chaos", "tests")


def _modules_of(node: ast.AST, root: Path) -> Iterator[str]:
    if isinstance(node, ast.Import):
        yield from (each.name for each in node.names)
    elif isinstance(node, ast.ImportFrom):
        for each in node.names:
            path = root.joinpath(*node.module.split("."), each.name)
            is_module = each.name != "op" and (path.is_dir() or path.with_suffix(".py").exists())
            yield f"{node.module}.{each.name}" if is_module else node.module


# --- pages -----------------------------------------------------------------------------------------


def _pages_named(statements: list[ast.stmt], root: Path) -> Iterator[str]:
    """The pages and sample files of the manual that these statements read."""
    for node in (node for each in statements for node in ast.walk(each)):
        if isinstance(node, ast.Constant) and re.fullmatch(r"docs/\S+|[\w/]+\.md", str(node.value)):
            for path in (root / node.value, root / "docs" / node.value):
                found = [each for each in (path, *path.rglob("*")) if each.is_file()]
                yield from (str(each.relative_to(root)) for each in found)


def _is_unchanged(name: str, root: Path, today: Path) -> bool:
    """Whether today's tree has the same file, or a page with all the same examples in the same order."""
    return (today / name).exists() and _is_within(root / name, today / name)


def _is_kept(page: str, root: Path, today: Path) -> bool:
    """Like `_is_unchanged`, but the page may have been renamed."""
    return any(_is_within(root / page, today / other) for other in pages_of(today))


def _is_within(ours: Path, theirs: Path) -> bool:
    rest = iter(_parts_of(theirs))
    return all(part in rest for part in _parts_of(ours))


@cache
def _parts_of(path: Path) -> list[object]:
    if path.suffix != ".md":
        return [path.read_bytes()]
    return [(each.text, each.notes, each.follows) for each in blocks_of(path.read_text()) if each.language]


# --- statements ------------------------------------------------------------------------------------


def _split(statement: ast.stmt) -> list[ast.stmt]:
    """Give each imported name a statement of its own."""
    if isinstance(statement, ast.ImportFrom):
        return [ast.ImportFrom(statement.module, [each], statement.level) for each in statement.names]
    return [statement]


@cache
def _defined_by(statement: ast.stmt) -> set[str]:
    match statement:
        case ast.Import() | ast.ImportFrom():
            return {(each.asname or each.name).partition(".")[0] for each in statement.names}
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            return {statement.name}
        case ast.Assign() | ast.AnnAssign():
            names = [each for each in ast.walk(statement) if isinstance(each, ast.Name)]
            return {each.id for each in names if isinstance(each.ctx, ast.Store)}
    return set()


@cache
def _names_in(statement: ast.stmt) -> set[str]:
    """Parameters and strings count too, because they may name fixtures."""
    fields = {ast.Name: "id", ast.arg: "arg", ast.Constant: "value"}
    return {getattr(each, fields[type(each)]) for each in ast.walk(statement) if type(each) in fields}
