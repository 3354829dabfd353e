"""Covers `tests/mutants/groups.toml`, which otherwise only the nightly job reads."""

import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
GROUPS = tomllib.loads((ROOT / "tests/mutants/groups.toml").read_text())


@pytest.mark.parametrize("name", GROUPS)
def test_mutation_group_names_only_files_and_functions_that_exist(name: str) -> None:
    missing = []
    for entry in [*GROUPS[name]["sources"], *GROUPS[name]["tests"]]:
        pattern, *functions = entry.split()
        paths = list(ROOT.glob(pattern))
        if not paths:
            missing.append(pattern)
        for path in paths:
            missing += [f"{pattern} {each}" for each in functions if f"def {each}(" not in path.read_text()]
    assert not missing
