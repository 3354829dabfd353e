"""What the source text of the five packages says of itself, read without importing it."""

from __future__ import annotations

import ast
import functools
import io
import tokenize
from collections import defaultdict
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[3]
PACKAGES: Final = ("broker", "device", "gateway", "cloud_coordinator", "shared")

_LAYOUT: Final = {
    tokenize.COMMENT,
    tokenize.NL,
    tokenize.NEWLINE,
    tokenize.INDENT,
    tokenize.DEDENT,
    tokenize.ENDMARKER,
}
_MODES: Final = ("split", "privacy", "secure")
MODES_OWN: Final = (
    "device/modes.py",
    "device/masked.py",
    "device/private.py",
    "gateway/modes.py",
    "gateway/plain.py",
    "gateway/masked.py",
    "cloud_coordinator/coordinator/modes.py",
    "cloud_coordinator/coordinator/secure/",
    "cloud_coordinator/coordinator/privacy/",
    "cloud_coordinator/helper/",
    "shared/secure/",
    "shared/privacy/",
)
"""The modules of plain, masked and private rounds, which alone may ask a plan for its mode."""


def sources() -> list[Path]:
    """All modules."""
    return sorted(path for package in PACKAGES for path in (ROOT / package).rglob("*.py"))


def name(path: Path) -> str:
    """The path as documents write it."""
    return str(path.relative_to(ROOT))


@functools.cache
def nodes(path: Path) -> tuple[ast.AST, ...]:
    """Every node of a module's syntax tree."""
    return tuple(ast.walk(ast.parse(path.read_text())))


def code_lines(path: Path) -> int:
    """The number of a module's lines without blank lines, comments and docstrings."""
    code: set[int] = set()
    for token in tokenize.generate_tokens(io.StringIO(path.read_text()).readline):
        if token.type not in _LAYOUT:
            code.update(range(token.start[0], token.end[0] + 1))
    for node in nodes(path):
        match node:
            case ast.Expr(value=ast.Constant(value=str()), lineno=first, end_lineno=int(last)):
                code.difference_update(range(first, last + 1))
    return len(code)


def repeated_classes() -> dict[str, list[str]]:
    """The class names with several definitions, each with its modules."""
    found = defaultdict(list)
    for path in sources():
        for node in nodes(path):
            if isinstance(node, ast.ClassDef):
                found[node.name].append(name(path))
    return {each: modules for each, modules in sorted(found.items()) if len(modules) > 1}


def questions_for_the_mode(path: Path) -> list[int]:
    """The lines where a module asks a plan or settings for their mode, as in ``if plan.split is None``."""
    found = []
    for node in nodes(path):
        asked: list[ast.expr] = []
        match node:
            case ast.Compare(left=left, comparators=[ast.Constant(value=None)]):
                asked = [left]
            case ast.If(test=test) | ast.IfExp(test=test) | ast.While(test=test) | ast.Assert(test=test):
                asked = [test]
            case ast.BoolOp(values=values):
                asked = values
            case ast.UnaryOp(op=ast.Not(), operand=operand):
                asked = [operand]
            case ast.comprehension(ifs=conditions):
                asked = conditions
        for each in asked:
            match each:
                case ast.Attribute(value=ast.Name(id=owner) | ast.Attribute(attr=owner), attr=attribute):
                    if attribute in _MODES and owner.endswith(("plan", "settings", "rounds")):
                        found.append(each.lineno)
    return sorted(found)


def foreign_private_names() -> list[tuple[str, str]]:
    """The private names of other libraries that our modules use. A private name is ours if a module of ours defines it.

    Returns:
        Pairs of module and name.
    """
    # os._exit and the methods of named tuples are documented.
    own, used = {"_exit", "_asdict", "_fields", "_replace"}, []
    for path in sources():
        for node in nodes(path):
            match node:
                case ast.FunctionDef(name=defined) | ast.AsyncFunctionDef(name=defined) | ast.ClassDef(name=defined):
                    own.add(defined)
                case (
                    ast.Name(id=defined, ctx=ast.Store())
                    | ast.Attribute(value=ast.Name(id="self" | "cls"), attr=defined, ctx=ast.Store())
                ):
                    own.add(defined)
                case ast.Attribute(attr=read):
                    used.append((name(path), read))
                case ast.ImportFrom(module=str(module)) if not module.startswith("fleetfed."):
                    used += ((name(path), part) for part in (*module.split("."), *(each.name for each in node.names)))
    return [
        (file, each) for file, each in used if each.startswith("_") and not each.startswith("__") and each not in own
    ]
