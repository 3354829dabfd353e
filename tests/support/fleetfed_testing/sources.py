"""What the source text of the packages says of itself, read without importing it."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[3]
PACKAGES: Final = ("broker", "cli", "cloud_coordinator", "device", "gateway", "models", "sdk", "shared")


def sources() -> list[Path]:
    """All modules."""
    return sorted(path for package in PACKAGES for path in (ROOT / package).rglob("*.py"))


def name(path: Path) -> str:
    """The path as documents write it."""
    return str(path.relative_to(ROOT))


def nodes(path: Path) -> Iterator[ast.AST]:
    """Every node of a module's syntax tree."""
    return ast.walk(ast.parse(path.read_text()))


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
