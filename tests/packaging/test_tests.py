"""Covers the tests themselves: each file can be found from the module that it tests."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.long
def test_every_test_file_mirrors_a_module_or_has_a_covers_docstring() -> None:
    lost = []
    for path in sorted((ROOT / "tests").rglob("test_*.py")):
        tested = ROOT / path.parent.relative_to(ROOT / "tests") / path.stem.removeprefix("test_")
        if tested.with_suffix(".py").exists() or tested.is_dir():
            continue
        says = ast.get_docstring(ast.parse(path.read_text())) or ""
        if not says.startswith("Covers "):
            lost.append(
                f"{path.relative_to(ROOT)}: begin the docstring with 'Covers ...', or name the file after a module"
            )
    assert not lost, "\n".join(lost)
