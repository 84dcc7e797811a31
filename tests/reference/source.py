"""Reads definitions from their source, which unlike a repr is the same with every Python and library."""

import ast
import sys
from functools import cache
from itertools import pairwise
from pathlib import Path


def definition_of(thing):
    """The node of a class or function at the top of its module. Of overloads, the implementation."""
    body = _tree_of(thing.__module__).body
    return [node for node in body if getattr(node, "name", None) == thing.__name__][-1]


def attribute_texts(body):
    """The string below each assignment in `body`, by the name that is assigned."""
    texts = {}
    for node, following in pairwise(body):
        match node, following:
            case (
                ast.AnnAssign(target=target) | ast.Assign(targets=[target]),
                ast.Expr(ast.Constant(str(text))),
            ):
                texts[ast.unparse(target).removeprefix("self.")] = " ".join(text.split())
    return texts


@cache
def _tree_of(module):
    """Each function gets the attribute `overloads`."""
    tree = ast.parse(Path(sys.modules[module].__file__).read_text(encoding="utf-8"))
    for scope in (tree, *(node for node in tree.body if isinstance(node, ast.ClassDef))):
        functions = [node for node in scope.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
        overloads = [node for node in functions if "overload" in map(ast.unparse, node.decorator_list)]
        for node in functions:
            node.overloads = [each for each in overloads if each.name == node.name]
    return tree
