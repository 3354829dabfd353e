"""Covers what documents refer to: commands, targets, files and tests are there, and generated parts are fresh."""

from __future__ import annotations

import itertools
import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

import click
import pytest
from fleetfed_testing.documents import ROOT, Command, steps
from fleetfed_testing.sources import sources

from fleetfed.cli.app import cli
from fleetfed.cli.join.parser import make_parser as join_parser
from fleetfed.device.cli import make_parser as device_parser
from fleetfed.gateway.cli import make_parser as gateway_parser
from fleetfed.shared.wire.topics import CLOUD_SITE, VERB_RULES, Broadcast, Direction, JsonTopic, SiteTopics

DOCUMENTS: Final = [
    ROOT / "README.md",
    ROOT / "CHANGELOG.md",
    ROOT / "CONTRIBUTING.md",
    ROOT / "SECURITY.md",
    ROOT / "bench" / "README.md",
    *sorted((ROOT / "docs").rglob("*.md")),
    *sorted((ROOT / "examples").glob("*.md")),
]
PROGRAMS: Final[dict[str, Callable[[list[str]], object]]] = {
    "fleetfed": lambda words: (
        join_parser().parse_args(words[1:]) if words[:1] == ["join"] else cli.main(words, standalone_mode=False)
    ),
    "fleetfed-device": lambda words: device_parser().parse_args(words),
    "fleetfed-gateway": lambda words: gateway_parser().parse_args(words),
}
_UNKNOWN: Final = ("No such command", "No such option", "invalid choice", "unrecognized arguments")


def _with_subcommands(command: click.Command) -> Iterator[click.Command]:
    yield command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            assert child is not None
            yield from _with_subcommands(child)


@pytest.fixture
def find_mistake(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Callable[[Sequence[str]], str | None]:
    """Let a program read its command line and do nothing else; return its complaint."""
    for command in _with_subcommands(cli):
        monkeypatch.setattr(command, "callback", lambda **_: None)

    def find(words: Sequence[str]) -> str | None:
        try:
            PROGRAMS[words[0]]([word for word in words[1:] if word != "…"])
        except click.ClickException as error:
            # The reader's own files are not here.
            return None if "does not exist" in error.format_message() else error.format_message()
        except SystemExit as error:
            return capsys.readouterr().err.splitlines()[-1] if error.code else None
        return None

    return find


def test_every_documented_command_is_accepted_by_the_cli_parser(
    find_mistake: Callable[[Sequence[str]], str | None],
) -> None:
    wrong = []
    for document in DOCUMENTS:
        for step in steps(document):
            if isinstance(step, Command) and step.words[0] in PROGRAMS:
                words = tuple(itertools.takewhile(lambda word: not set(word) & set("|><;&()"), step.words))
                words = words[:-1] if " 2> " in step.line else words
                if mistake := find_mistake(words):
                    wrong.append(f"{document.name}: {step}: {mistake}")
        # A command within a sentence may leave out arguments, but names no option or command that is not there.
        for code in re.findall(r"`(fleetfed[^`\n]* [^`\n]+)`", document.read_text()):
            words = tuple(shlex.split(code))
            if words[0] in PROGRAMS and (mistake := find_mistake(words)) and any(each in mistake for each in _UNKNOWN):
                wrong.append(f"{document.name}: {code}: {mistake}")
    assert not wrong, "\n".join(wrong)
    for line in ("fleetfed round dance", "fleetfed round status --loud", "fleetfed-gateway status --config x --loud"):
        mistake = find_mistake(line.split())
        assert mistake is not None
        assert any(each in mistake for each in _UNKNOWN)


def _defines(path: Path, function: str) -> bool:
    return path.is_file() and bool(re.search(rf"^(async )?def {function}\(", path.read_text(), re.MULTILINE))


def test_make_targets_files_and_tests_referenced_in_docs_exist() -> None:
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    wrong = []
    for document in DOCUMENTS:
        text = document.read_text()
        typed = [step.words for step in steps(document) if isinstance(step, Command) and step.words[0] == "make"]
        named = {word for words in typed for word in words[1:] if re.fullmatch(r"[a-z-]+", word)}
        wrong += [f"{document.name}: make {target}" for target in sorted(named - targets)]
        for link in re.findall(r"\]\((?!\w+:)([^)#\s]+)", text):
            if not (document.parent / link).exists():
                wrong.append(f"{document.name}: {link}")
        for file, test in re.findall(r"`(tests/[\w/]+\.py)(?:::(\w+))?`", text):
            path = ROOT / file
            if not path.exists() or (test and not _defines(path, test)):
                wrong.append(f"{document.name}: {file}::{test}")
    assert not wrong, "\n".join(wrong)


def test_modules_and_functions_referenced_in_docs_exist() -> None:
    modules = sources()
    wrong = []
    for document in DOCUMENTS:
        for name, function in re.findall(r"`((?:\w+/)+\w+\.py)(?::(\w+))?", document.read_text()):
            # Documents may leave out the first directories of a module.
            path = next((each for each in modules if str(each).endswith(f"/{name}")), ROOT / name)
            if not path.exists() or (function and f"def {function}(" not in path.read_text()):
                wrong.append(f"{document.name}: {name}:{function}")
    assert not wrong, "\n".join(wrong)


def _threat_model_rows(first_column: str) -> list[list[str]]:
    """Return the cells of each row of the threat model's tables that begin with this column."""
    text = (ROOT / "docs" / "concepts/threat-model.md").read_text()
    tables = re.findall(rf"^\| {first_column} \|.*\n.*\n((?:\|.*\n)+)", text, re.MULTILINE)
    return [row.strip("| ").split(" | ") for row in "".join(tables).splitlines()]


def _threat_tests() -> dict[str, dict[str, list[str]]]:
    """Return the tests of each row of the threat model, under ``parties`` and ``attacks``."""
    return tomllib.loads((ROOT / "tests" / "threats.toml").read_text())


def test_every_mitigated_attack_in_the_threat_model_has_a_test() -> None:
    rows = _threat_model_rows("Attack")
    verdicts = {attack: verdict for attack, verdict, _ in rows}
    assert len(verdicts) == len(rows), "two attacks have the same name"
    assert set(verdicts.values()) == {"stopped", "bounded", "not stopped"}
    tests = _threat_tests()["attacks"]
    untested = [attack for attack, verdict in verdicts.items() if verdict != "not stopped" and not tests.get(attack)]
    assert not untested, "add these attacks to tests/threats.toml:\n" + "\n".join(untested)


@pytest.mark.parametrize(("table", "first_column"), [("attacks", "Attack"), ("parties", "Party")])
def test_every_entry_of_the_threat_list_names_a_row_of_the_threat_model(table: str, first_column: str) -> None:
    unknown = set(_threat_tests()[table]) - {row[0] for row in _threat_model_rows(first_column)}
    assert not unknown, "the threat model has no such rows:\n" + "\n".join(sorted(unknown))


def test_every_test_in_the_threat_list_exists() -> None:
    missing = []
    for name in {name for table in _threat_tests().values() for names in table.values() for name in names}:
        file, _, test = name.partition("::")
        if not (test.startswith("test_") and _defines(ROOT / file, test)):
            missing.append(name)
    assert not missing, "\n".join(sorted(missing))


def test_the_benchmark_index_lists_every_script() -> None:
    bench = ROOT / "bench"
    modules = {path.relative_to(bench).as_posix() for path in bench.glob("*/[!_]*.py")}
    listed = re.findall(r"^\| \[\w+\]\((\S+)\)", (bench / "README.md").read_text(), re.MULTILINE)
    assert set(listed) == {module for module in modules if not module.startswith("support/")}


def _documented_topics() -> list[tuple[str, bool]]:
    """Return an example of each topic in the reference, and whether the page calls it retained."""
    text = (ROOT / "docs" / "reference/topics.md").read_text()
    names = {"site": CLOUD_SITE, "id": "member", "task": "default", "hash": "00" * 16, "index": 0}
    rows = re.findall(r"^\| `(\S+)` \| [^|]+ \| [^|]+ \| (yes|no) \| [01] \|$", text, re.MULTILINE)
    return [(f"ff1/acme/{topic.format(**names)}", retained == "yes") for topic, retained in rows]


def test_the_topic_reference_lists_each_topic_once_with_its_retain_flag() -> None:
    site = SiteTopics(fleet="acme", site=CLOUD_SITE)
    expected = [(site.broadcast(each), True) for each in Broadcast]
    expected += [(site.json("default", each), each is JsonTopic.STATUS) for each in JsonTopic]
    expected.append((site.blob(bytes(16), 0), True))
    for verb, rule in VERB_RULES.items():
        topic_of = site.up if rule.direction is Direction.UP else site.down
        expected += [(topic_of(kind, "member", verb), rule.retain) for kind in rule.kinds]
    assert sorted(_documented_topics()) == sorted(expected)


@pytest.mark.long
def test_generated_documentation_is_up_to_date() -> None:
    done = subprocess.run([sys.executable, ROOT / "docs" / "generate.py", "--check"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_readme_repeats_only_figures_that_their_benchmark_has() -> None:
    number = r"\d+(?:[.,]\d+)?"
    sections = re.split(r"^#+ (.*)$", (ROOT / "docs" / "benchmarks.md").read_text(), flags=re.MULTILINE)
    figures = {
        title.lower().replace(" ", "-"): set(re.findall(number, text))
        for title, text in zip(sections[1::2], sections[2::2], strict=True)
    }
    readme = (ROOT / "README.md").read_text().partition("## Figures")[2].partition("\n## ")[0]
    for claim in re.split(r"\n- |\n\n(?!\|)", readme.strip()):
        (anchor,) = re.findall(r"benchmarks\.md#([\w-]+)", claim)
        assert set(re.findall(number, claim)) <= figures[anchor], claim
