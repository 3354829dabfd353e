"""Run mutmut on the security checks, and compare the surviving mutants with `equivalent.txt`.

mutmut works on a copy in ``runs/mutants``. `create_mutations` and `undecorate` adapt it through its internals, so its
version is pinned. It changes only the bodies of functions, not constants or the defaults of dataclasses.
"""

from __future__ import annotations

import argparse
import ast
import os
import shutil
import sys
from collections import Counter
from pathlib import Path

import libcst as cst
import libcst.matchers as m
from hypothesis import Phase, settings
from mutmut.mutation import file_mutation, mutators
from mutmut.mutation.data import SourceFileMutationData
from mutmut.mutation.diff_apply import get_diff_for_mutant
from mutmut.stats import status_by_exit_code

ROOT = Path(__file__).resolve().parents[2]
SCRATCH = ROOT / "runs" / "mutants"
EQUIVALENT = ROOT / "tests" / "mutants" / "equivalent.txt"
SOURCES = ("shared/trust/*.py", "shared/secure/*.py", "shared/model/step.py", "device/modes/disclosure.py")
CONFIG = """
[tool.pytest.ini_options]
addopts = "--import-mode=importlib --noconftest --assert=plain -p no:cacheprovider"
pythonpath = ["tests/support"]

[tool.mutmut]
source_paths = ["fleetfed"]
only_mutate = {only_mutate}
also_copy = ["docs"]
disable_mutation_types = ["string.lower", "string.upper"]
use_git_change_detection = false
pytest_add_cli_args_test_selection = [
  "tests/shared/trust", "tests/shared/secure", "tests/shared/model/test_step.py",
  "tests/device/modes/test_disclosure.py",
  "tests/vectors/test_secure.py",
  # These take too long to run for each mutant.
  "-k", "not (re_signed_bo or published_models or is_imported_lazily or on_first_masking or card_detects_file)",
]
"""

MESSAGE_CALL = m.Name(m.MatchRegex(r"\w+Error|bad")) | m.Attribute(m.Name("_log"))
MESSAGE_VARIABLE = m.Name(m.MatchRegex("cost|counts|remedy|detail|until|valid"))
MESSAGE_ARGUMENT = {
    "_check_expiry": 1,
    "_not_older": 0,
    "_same": 0,
    "check_file": 2,
    "check_id": 1,
    "least": 3,
    "most": 3,
}
"""The position of the argument that a function uses only in its error message."""


def wording(module):
    """Return the nodes that only make up the text of an error or of a log message. A `RejectReason` is not text."""
    found = [*m.findall(module, m.Assign([m.AssignTarget(MESSAGE_VARIABLE)]))]
    found += m.findall(module, m.Expr(m.Call(m.Attribute(m.Name("_log")))))
    found += m.findall(module, m.Element(m.SimpleString(m.MatchRegex(r'".* .*"'))))  # A phrase in a table of rules.
    for call in m.findall(module, m.Call()):
        name = module.code_for_node(call.func).rpartition(".")[2]
        if m.matches(call.func, MESSAGE_CALL):
            found += (each for each in call.args if not m.matches(each.value, m.Attribute(m.Name("RejectReason"))))
        elif name in MESSAGE_ARGUMENT:
            found += call.args[MESSAGE_ARGUMENT[name] :][:1]
    return {node for each in found for node in m.findall(each, m.MatchIfTrue(lambda _: True))}


def create_mutations(*args, create=file_mutation.create_mutations):
    """Return mutmut's mutations, except those of wording and those that say nothing about the tests."""
    module, mutations, *rest = create(*args)
    text = wording(module)

    def is_useful(old, new):
        changed = [child for child in old.children if child not in new.children]
        if old in text or (changed and text.issuperset(changed)):
            return False
        if isinstance(old, cst.Call) and isinstance(new, cst.Call) and len(new.args) < len(old.args):
            return bool(changed[0].keyword)  # A missing positional argument is a type error.
        # None in the place of False is false too. mutmut also tries True.
        return not any(m.matches(child, m.Name("False") | m.Arg(m.Name("False"))) for child in changed)

    return module, [each for each in mutations if is_useful(each.original_node, each.mutated_node)], *rest


def delete_statement(node):
    """Delete a call or a `raise`, which is how a check gets lost. mutmut has no such operator."""
    if m.matches(node, m.Raise() | m.Expr(m.Call())):
        yield cst.Pass()


file_mutation.create_mutations = create_mutations
mutators.mutation_operators.append((cst.BaseSmallStatement, "statement", delete_statement))


def undecorate(source: str) -> str:
    """Apply decorators by assignment, since mutmut skips decorated functions. A cache would hide mutants: drop it."""
    lines = ["", *source.splitlines()]
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.FunctionDef) and len(node.decorator_list) == 1 and node.end_lineno:
            decorator = ast.unparse(node.decorator_list[0])
            if decorator in ("cache", "contextmanager", "property"):
                lines[node.decorator_list[0].lineno] = ""
            if decorator in ("contextmanager", "property"):
                lines[node.end_lineno] += f"\n{' ' * node.col_offset}{node.name} = {decorator}({node.name})"
    return "\n".join((*lines[1:], ""))


def copy_sources(paths: list[str]) -> None:
    shutil.rmtree(SCRATCH, ignore_errors=True)
    for source, name in ((".hatch/editable/fleetfed", "fleetfed"), ("tests", "tests"), ("docs", "docs")):
        shutil.copytree(ROOT / source, SCRATCH / name, ignore=shutil.ignore_patterns("__pycache__"))
    for path in paths:
        (SCRATCH / "fleetfed" / path).write_text(undecorate((ROOT / path).read_text()))
    (SCRATCH / "pyproject.toml").write_text(CONFIG.format(only_mutate=[f"fleetfed/{path}" for path in paths]))


def describe(path: str, mutant: str) -> str:
    """Return a name that outlasts changes elsewhere: the file, the function and the changed line."""
    function = mutant.rpartition(".x")[2].partition("__mutmut_")[0][1:].replace("ǁ", ".")
    diff = get_diff_for_mutant(mutant, path=f"fleetfed/{path}").splitlines()[2:]
    old, new = (" ".join(line[1:].strip() for line in diff if line.startswith(sign)) for sign in "-+")
    return f"{path} {function}: {f'DELETE {old}' if new in ('', ')', 'pass') else new}"


def listed(paths: list[str]) -> Counter[str]:
    """Return the explained mutants, except those of files that exist and were not selected."""
    skipped = set(select([])) - set(paths)
    found = Counter[str]()
    for paragraph in EQUIVALENT.read_text().split("\n\n"):
        if not paragraph.startswith("# "):
            sys.exit(f"{EQUIVALENT}: this paragraph does not begin with a reason:\n{paragraph}")
        found.update(line for line in paragraph.splitlines() if line[0] != "#" and line.split()[0] not in skipped)
    return found


def select(parts: list[str]) -> list[str]:
    paths = sorted(str(path.relative_to(ROOT)) for pattern in SOURCES for path in ROOT.glob(pattern))
    return [path for path in paths if not parts or any(part in path for part in parts)]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", help="mutate only the files whose path contains one of these")
    parser.add_argument("--jobs", default=str(os.cpu_count()), help="number of worker processes")
    options = parser.parse_args()
    if not (paths := select(options.parts)):
        parser.error(f"no such file among {', '.join(SOURCES)}")
    explained = listed(paths)
    copy_sources(paths)
    os.chdir(SCRATCH)
    os.environ |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "OPENBLAS_NUM_THREADS": "1"}
    # Property tests run only their `@example`s, so that no verdict depends on what Hypothesis draws.
    settings.register_profile("mutants", phases=[Phase.explicit], deadline=None)
    settings.load_profile("mutants")
    from mutmut.__main__ import cli  # It reads the configuration when it is imported.

    cli(["run", "--max-children", options.jobs], standalone_mode=False)

    outcomes, survivors = Counter[str](), Counter[str]()
    for path in paths:
        results = SourceFileMutationData(path=f"fleetfed/{path}")
        results.load()
        for mutant, code in results.exit_code_by_key.items():
            outcomes[outcome := status_by_exit_code[code]] += 1
            if outcome not in ("killed", "timeout"):
                survivors[describe(path, mutant)] += 1
    print(f"{outcomes.total()} mutants:", ", ".join(f"{count} {name}" for name, count in outcomes.most_common()))
    for title, lines in (
        (f"Not killed. Add a test, or a reason to {EQUIVALENT}:", survivors - explained),
        (f"Killed or gone. Remove these from {EQUIVALENT}:", explained - survivors),
    ):
        if lines:
            print("", title, *lines.elements(), sep="\n")
    return int(survivors != explained or not outcomes)


if __name__ == "__main__":
    sys.exit(main())
