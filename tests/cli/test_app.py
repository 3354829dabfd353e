"""The root command: the help of every command, and how failures end."""

from __future__ import annotations

import argparse
import errno
import json
from collections.abc import Callable

import click
import pytest
from click.testing import CliRunner
from fleetfed_testing.command_line import call, commands

from fleetfed.cli import output
from fleetfed.cli.app import _MISPLACED_COMMANDS, cli, run
from fleetfed.cli.join.parser import make_parser as join_parser
from fleetfed.device.cli import make_parser as device_parser
from fleetfed.gateway.cli import make_parser as gateway_parser
from fleetfed.shared.control.errors import CommandFailedError, NoAnswerError, RejectedError
from fleetfed.shared.errors import ConfigError, StorageError

ALL = {path: command for path, command in commands(cli) if path != ("join",)}
"""`join` has a parser of its own."""
LEAVES = [path for path, command in ALL.items() if not isinstance(command, click.Group)]


def test_command_tree_matches_the_expected_commands() -> None:
    assert {path[0] for path in LEAVES} == {
        *("init", "invite", "members", "move", "revoke", "enroller"),
        "quickstart",
        "backtest",
        "data",
        "task",
        "demo",
        "dashboard",
        "coordinator",
        "round",
        "model",
        "release",
        "report",
        "track",
        "simulate",
        "bench",
        "fleet",
        "privacy",
        "keys",
        "audit",
        "broker",
    }
    wanted = {
        "round": {
            "allow-json",
            "deny-json",
            "start",
            "evaluate",
            "pause",
            "list",
            "resume",
            "abort",
            "status",
            "watch",
        },
        "model": {"build", "check", "publish", "list", "show", "metrics", "rollback", "export"},
        "fleet": {"list", "show", "devices", "quarantine", "unquarantine", "withdraw"},
        "privacy": {"plan", "explain"},
        "keys": {
            "init",
            "issue",
            "list",
            "crl",
            "renew-certificates",
            "add-ca",
            "passphrase",
            "policy",
            "sign",
            "renew-metadata",
            "rotate",
            "publish",
            "status",
        },
        "coordinator": {"init", "run", "status", "backup", "restore", "catch-up", "claim-store"},
        "broker": {"run", "check", "render"},
    }
    assert {group: {path[1] for path in LEAVES if path[0] == group} for group in wanted} == wanted


def test_help_has_an_example_that_names_the_command() -> None:
    for path in ALL:
        result = CliRunner().invoke(cli, [*path, "--help"])
        assert result.exit_code == 0, path
        _, found, example = result.output.partition("Example:\n")
        assert found, path
        assert "fleetfed " + " ".join(path) in example


def test_all_commands_except_long_running_ones_have_a_json_option() -> None:
    for path in LEAVES:
        options = {name for parameter in ALL[path].params for name in parameter.opts}
        assert ("--json" in options) == (path[-1] not in {"run", "dashboard"}), path


def test_examples_name_options_that_exist() -> None:
    for path in LEAVES:
        options = {name for parameter in ALL[path].params for name in (*parameter.opts, *parameter.secondary_opts)}
        for line in (ALL[path].epilog or "").splitlines():
            if line.strip().startswith("fleetfed " + " ".join(path)):
                call = line.partition("|")[0]
                assert {word for word in call.split() if word.startswith("--")} <= options, path


def test_usage_error_exits_with_code_2(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["keys", "issue"]) == 2
    assert "specify either an ID or --csv" in capsys.readouterr().err
    code, answer = call(capsys, "keys", "issue")
    assert (code, answer["error"]) == (2, "usage")


def failing(error: BaseException) -> click.Command:
    @click.command()
    @output.json_option
    def command(as_json: bool) -> None:
        raise error

    return command


@pytest.mark.parametrize(
    ("error", "label", "code", "words"),
    [
        (ConfigError("wrong"), "config", 2, "wrong"),
        (StorageError("corrupt"), "storage", 3, "corrupt"),
        (NoAnswerError("silent"), "no_answer", 4, "silent"),
        (RejectedError("no_model", "publish one"), "no_model", 5, "publish one"),
        (CommandFailedError("aborted"), "failed", 1, "aborted"),
        (OSError(errno.ENOSPC, "No space", "keys/a"), "storage", 3, "keys/a: the disk is full"),
        (OSError(errno.EADDRINUSE, "Address in use"), "os_error", 1, "Address in use"),
    ],
)
def test_failure_prints_one_line_and_sets_the_exit_code(
    error: Exception, label: str, code: int, words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run([], command=failing(error)) == code
    printed = capsys.readouterr()
    assert (printed.out, printed.err.count("\n"), words in printed.err) == ("", 1, True)
    assert run(["--json"], command=failing(error)) == code
    answer = json.loads(capsys.readouterr().out)
    assert (answer["error"], words in answer["detail"]) == (label, True)


def test_keyboard_interrupt_exits_with_code_130(capsys: pytest.CaptureFixture[str]) -> None:
    assert run([], command=failing(KeyboardInterrupt())) == 130
    assert capsys.readouterr().err.strip() == "interrupted"


def test_an_unknown_command_like_no_other_is_a_usage_error_without_a_suggestion(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert run(["xyzzy"]) == 2
    assert capsys.readouterr().err.endswith("No such command 'xyzzy'.\n")


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("rounds", "round"), ("dashbord", "dashboard"), ("status", "round status"), ("stauts", "round status")],
)
def test_a_mistyped_command_gets_a_suggestion(typed: str, meant: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run([typed]) == 2
    assert f"No such command '{typed}'. Did you mean 'fleetfed {meant}'?" in capsys.readouterr().err


def test_commands_that_are_suggested_with_their_group_exist() -> None:
    assert {tuple(command.split()) for command in _MISPLACED_COMMANDS.values()} <= set(LEAVES)


def test_a_mistyped_subcommand_gets_a_suggestion_in_every_group(capsys: pytest.CaptureFixture[str]) -> None:
    for *group, name in (path for path in ALL if len(path) > 1):
        assert run([*group, f"{name}x"]) == 2
        assert f"'{name}'" in capsys.readouterr().err.partition("Did you mean")[2], group


@pytest.mark.parametrize("make_parser", [device_parser, gateway_parser])
@pytest.mark.parametrize(("typed", "ending"), [("stats", "). Did you mean 'status'?\n"), ("xyzzy", ")\n")])
def test_member_programs_suggest_only_a_similar_command(
    make_parser: Callable[[], argparse.ArgumentParser], typed: str, ending: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        make_parser().parse_args([typed])
    assert capsys.readouterr().err.endswith(ending)


def test_help_groups_the_commands_and_shows_how_to_add_a_device() -> None:
    text = CliRunner().invoke(cli, ["--help"]).output
    assert [line for line in text.splitlines() if line[:1].isalpha()][2:] == ["Try:", "Set up:", "Train:", "Operate:"]
    assert "fleetfed invite device" in text


def member_options() -> list[argparse.Action]:
    """Return the options of the commands that run without Click."""
    parsers = [join_parser(), device_parser(), gateway_parser()]
    options = []
    while parsers:
        for action in parsers.pop()._actions:
            if action.option_strings:
                options.append(action)
            elif isinstance(action.choices, dict):
                parsers += action.choices.values()
    return options


def test_an_option_is_a_flag_in_every_command_or_in_none() -> None:
    kinds: dict[str, set[bool]] = {}
    for path in LEAVES:
        for option in ALL[path].params:
            if isinstance(option, click.Option):
                kinds.setdefault(option.opts[0], set()).add(option.is_flag)
    for action in member_options():
        # The conventional flag of a program itself. In a subcommand, it selects a model's version.
        if action.dest != "version":
            kinds.setdefault(action.option_strings[0], set()).add(action.nargs == 0)
    assert not [name for name, found in kinds.items() if len(found) > 1]


@pytest.mark.parametrize(
    ("command", "name", "expected"),
    [("backtest", "--learn", 1800), ("backtest", "--renew", 1800), ("invite device", "--valid-for", 1_800_000)],
)
def test_every_duration_spells_minutes_as_m(command: str, name: str, expected: int) -> None:
    (option,) = (each for each in ALL[tuple(command.split())].params if name in each.opts)
    assert option.type("30m") == expected
    with pytest.raises(click.BadParameter, match="30m,"):
        option.type("30min")


@pytest.mark.parametrize(
    ("subject", "spelling"),
    [("key directory", "--keys"), ("port of the broker", "--broker-port"), ("validity", "--valid-for")],
)
def test_options_with_the_same_subject_have_one_spelling(subject: str, spelling: str) -> None:
    found = set()
    for path in LEAVES:
        for option in ALL[path].params:
            if isinstance(option, click.Option) and (option.help or "").lower().startswith(subject):
                found.add(option.opts[0])
    assert found == {spelling}


def test_commands_that_train_share_their_options() -> None:
    def options(*path: str) -> set[str]:
        return {each.opts[0] for each in ALL[path].params}

    local = options("simulate") & options("quickstart")
    assert {"--label-column", "--ignore", "--loss", "--objective", "--compare", "--alpha"} <= local
    assert {"--epochs", "--lr", "--fraction", "--mode", "--set"} <= local & options("demo") & options("round", "start")
