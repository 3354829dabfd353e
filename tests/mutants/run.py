"""Run mutmut on each group of `groups.toml`, and compare the survivors with `equivalent.txt` and `untested.txt`.

mutmut works on a copy in ``runs/mutants``. `create_mutations`, `run_tests` and `undecorate` adapt it through its
internals, so its version is pinned. It changes only the bodies of functions, not constants or dataclass defaults.
"""

from __future__ import annotations

import argparse
import ast
import gc
import multiprocessing
import os
import shutil
import sys
import tomllib
from collections import Counter
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import libcst as cst
import libcst.matchers as m
from hypothesis import Phase, settings
from mutmut.mutation import file_mutation, mutators
from mutmut.mutation.data import SourceFileMutationData
from mutmut.mutation.diff_apply import get_diff_for_mutant
from mutmut.runners.harness import PytestRunner
from mutmut.stats import status_by_exit_code

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
SCRATCH = ROOT / "runs" / "mutants"
LISTS = ("equivalent.txt", "untested.txt")
CONFIG = """
[tool.pytest.ini_options]
addopts = "--import-mode=importlib --noconftest --assert=plain -p no:cacheprovider -p pytest_asyncio.plugin"
asyncio_mode = "auto"
asyncio_default_fixture_loop_scope = "function"
filterwarnings = ["error::RuntimeWarning"]
pythonpath = [".", "tests/support"]

[tool.mutmut]
source_paths = ["fleetfed"]
only_mutate = {only_mutate}
also_copy = ["docs", "examples"]
disable_mutation_types = ["string.lower", "string.upper"]
use_git_change_detection = false
pytest_add_cli_args_test_selection = {selection}
"""

MESSAGE_CALL = m.Name(m.MatchRegex(r"\w+Error|metadata_error")) | m.Attribute(m.Name("_log"))
MESSAGE_VARIABLE = m.Name(m.MatchRegex("consequence|risk|counts|remedy|detail|until|valid"))
REASON = m.Name("RejectReason") | m.Name("HeldBack")
MESSAGE_ARGUMENTS = {
    "CountRejection": (0, 2),
    "MakeRejection": (2,),
    "Reject": (2,),
    "_abort": (2,),
    "_check_expiry": (1,),
    "_check_not_older": (0,),
    "_check_version": (0,),
    "_reject_device": (2,),
    "at_least": (3,),
    "at_most": (3,),
    "check_file": (2,),
    "check_id": (1,),
    "invalid": (0,),
    "invalid_invitation": (0,),
}
"""The positions of the arguments that a function uses only in its error message."""


@dataclass
class Group:
    """One table of `groups.toml`.

    Attributes:
        name: The table's name.
        functions: The functions to mutate in each file. An empty list selects all.
        selection: The arguments that select its tests.
    """

    name: str
    functions: dict[str, list[str]]
    selection: list[str]


def read_groups() -> list[Group]:
    groups = []
    for name, table in tomllib.loads((HERE / "groups.toml").read_text()).items():
        functions = {}
        for source in table["sources"]:
            pattern, *names = source.split()
            paths = sorted(ROOT.glob(pattern))
            if not paths:
                sys.exit(f"groups.toml: no file matches {pattern}")
            for path in paths:
                check_defined(path, names)
                functions[str(path.relative_to(ROOT))] = names
        selection = [*table["tests"], "-m", "not asyncio"]
        if "without" in table:
            selection += ["-k", f"not ({' or '.join(table['without'])})"]
        groups.append(Group(name, functions, selection))
    return groups


def check_defined(path: Path, functions: list[str]) -> None:
    for function in functions:
        if f"def {function}(" not in path.read_text():
            sys.exit(f"groups.toml: {path} has no function {function}")


def wording(module):
    """Return the nodes that only make up the text of an error or of a log message. A `REASON` is not text."""
    found = [*m.findall(module, m.Assign([m.AssignTarget(MESSAGE_VARIABLE)]))]
    found += m.findall(module, m.Expr(m.Call(m.Attribute(m.Name("_log")))))
    found += m.findall(module, m.Element(m.SimpleString(m.MatchRegex(r'".* .*"'))))  # A phrase in a table of rules.
    found += (each.msg for each in m.findall(module, m.Assert()) if each.msg)
    for call in m.findall(module, m.Call()):
        name = module.code_for_node(call.func).rpartition(".")[2]
        if m.matches(call.func, MESSAGE_CALL):
            found += (each for each in call.args if not m.matches(each.value, m.Attribute(REASON)))
        elif name in MESSAGE_ARGUMENTS:
            found += (each for position, each in enumerate(call.args) if position in MESSAGE_ARGUMENTS[name])
    return {node for each in found for node in m.findall(each, m.MatchIfTrue(lambda _: True))}


def create_mutations(group, filename, *args, create=file_mutation.create_mutations):
    """Return mutmut's mutations, except those of wording and those that say nothing about the tests."""
    module, mutations, *rest = create(filename, *args)
    selected = group.functions[str(filename).removeprefix("fleetfed/")]
    text = wording(module)

    def is_useful(old, new):
        changed = [child for child in old.children if child not in new.children]
        if old in text or (changed and text.issuperset(changed)):
            return False
        if isinstance(old, cst.Call) and isinstance(new, cst.Call) and len(new.args) < len(old.args):
            return bool(changed[0].keyword)  # A missing positional argument is a type error.
        # None in the place of False is false too. mutmut also tries True.
        return not any(m.matches(child, m.Name("False") | m.Arg(m.Name("False"))) for child in changed)

    kept = []
    for mutation in mutations:
        function = mutation.contained_by_top_level_function
        if selected and not (isinstance(function, cst.FunctionDef) and function.name.value in selected):
            continue
        if is_useful(mutation.original_node, mutation.mutated_node):
            kept.append(mutation)
    return module, kept, *rest


def delete_statement(node):
    """Delete a call or a `raise`, which is how a check gets lost. mutmut has no such operator."""
    if m.matches(node, m.Raise() | m.Expr(m.Call())):
        yield cst.Pass()


def run_tests(runner, *, mutant_name, tests, run=PytestRunner.run_tests):
    """Run the mutated module's own tests first. They kill most mutants, which saves collecting all the others."""
    if mutant_name:
        module = mutant_name.split(".")[-2]
        own = [test for test in tests if f"/test_{module}.py::" in test]
        others = [test for test in tests if test not in own]
        if own and others:
            return run(runner, mutant_name=mutant_name, tests=own) or run(runner, mutant_name=mutant_name, tests=others)
    return run(runner, mutant_name=mutant_name, tests=tests)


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


def copy_sources(group: Group, paths: list[str]) -> None:
    shutil.rmtree(SCRATCH, ignore_errors=True)
    for source in (".hatch/editable/fleetfed", "tests", "docs", "examples"):
        shutil.copytree(ROOT / source, SCRATCH / Path(source).name, ignore=shutil.ignore_patterns("__pycache__"))
    for path in paths:
        (SCRATCH / "fleetfed" / path).write_text(undecorate((ROOT / path).read_text()))
    only_mutate = [f"fleetfed/{path}" for path in paths]
    (SCRATCH / "pyproject.toml").write_text(CONFIG.format(only_mutate=only_mutate, selection=group.selection))


def describe(path: str, mutant: str) -> str:
    """Return a name that outlasts changes elsewhere: the file, the function and the changed line."""
    function = mutant.rpartition(".x")[2].partition("__mutmut_")[0][1:].replace("ǁ", ".")
    diff = get_diff_for_mutant(mutant, path=f"fleetfed/{path}").splitlines()[2:]
    old, new = (" ".join(line[1:].strip() for line in diff if line.startswith(sign)) for sign in "-+")
    return f"{path} {function}: {f'DELETE {old}' if new in ('', ')', 'pass') else new}"


def read_explained(groups: list[Group]) -> dict[str, list[str]]:
    """Return the listed mutants of each file."""
    explained: dict[str, list[str]] = {path: [] for group in groups for path in group.functions}
    for name in LISTS:
        for paragraph in (HERE / name).read_text().split("\n\n"):
            if not paragraph.startswith("# "):
                sys.exit(f"{name}: this paragraph does not begin with a reason:\n{paragraph}")
            for line in paragraph.splitlines():
                if line.startswith("#"):
                    continue
                path = line.split()[0]
                if path not in explained:
                    sys.exit(f"{name}: {path} is in no group. Correct or remove its lines.")
                explained[path].append(line)
    return explained


def select(group: Group, parts: list[str]) -> list[str]:
    if not parts or group.name in parts:
        return list(group.functions)
    return [path for path in group.functions if any(part in path for part in parts)]


def mutate(group: Group, paths: list[str], jobs: int) -> None:
    gc.set_threshold(100_000)  # Otherwise, the collector keeps scanning the syntax trees of all mutants.
    copy_sources(group, paths)
    file_mutation.create_mutations = partial(create_mutations, group)
    mutators.mutation_operators.append((cst.BaseSmallStatement, "statement", delete_statement))
    PytestRunner.run_tests = run_tests
    os.chdir(SCRATCH)
    os.environ |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "OPENBLAS_NUM_THREADS": "1"}
    # Property tests run only their `@example`s, so that no verdict depends on what Hypothesis draws.
    settings.register_profile("mutants", phases=[Phase.explicit], deadline=None)
    settings.load_profile("mutants")
    from mutmut.__main__ import cli  # It reads the configuration when it is imported.

    cli(["run", "--max-children", str(jobs)], standalone_mode=False)


def run_group(group: Group, paths: list[str], listed: dict[str, list[str]], jobs: int) -> None:
    """Mutate some files of a group, and exit with 0 if exactly the listed mutants survive."""
    mutate(group, paths, jobs)
    outcomes, survivors, explained = Counter[str](), Counter[str](), Counter[str]()
    for path in paths:
        explained.update(listed[path])
        results = SourceFileMutationData(path=f"fleetfed/{path}")
        results.load()
        for mutant, code in results.exit_code_by_key.items():
            outcomes[outcome := status_by_exit_code[code]] += 1
            if outcome not in ("killed", "timeout"):
                survivors[describe(path, mutant)] += 1
    counts = ", ".join(f"{count} {name}" for name, count in outcomes.most_common())
    print(f"{group.name}: {outcomes.total()} mutants: {counts}")
    for title, lines in (
        ("Not killed. Add a test, or a reason to", survivors - explained),
        ("Killed or gone. Remove these from", explained - survivors),
    ):
        if lines:
            print("", f"{title} {' or '.join(LISTS)}:", *lines.elements(), sep="\n")
    sys.exit(int(survivors != explained or not outcomes))


def main() -> int:
    groups = read_groups()
    names = ", ".join(group.name for group in groups)
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("parts", nargs="*", help=f"groups ({names}), or parts of a path, such as trust/metadata")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="number of worker processes")
    options = parser.parse_args()
    for part in options.parts:
        if not any(select(group, [part]) for group in groups):
            parser.error(f"groups.toml has no group or file that matches {part}. The groups are {names}")
    listed = read_explained(groups)
    failed = []
    for group in groups:
        paths = select(group, options.parts)
        if not paths:
            continue
        # mutmut keeps its configuration and the mutated modules until its process ends.
        context = multiprocessing.get_context("fork")
        process = context.Process(target=run_group, args=(group, paths, listed, options.jobs))
        process.start()
        process.join()
        if process.exitcode:
            failed.append(group.name)
    if failed:
        print(f"Failed groups: {', '.join(failed)}")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
