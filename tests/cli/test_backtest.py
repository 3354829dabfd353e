import csv
import os
import re
import sys
from pathlib import Path

import pytest
from fleetfed_testing.command_line import call
from fleetfed_testing.pumps import describe, rows, write_log

from fleetfed.cli.app import run
from fleetfed.cli.options.servers import read_inputs


@pytest.fixture
def log(tmp_path, monkeypatch) -> Path:
    monkeypatch.chdir(tmp_path)
    values = rows(900)
    values[600:700, 0] *= 0.8
    return write_log(tmp_path / "pump.csv", values, [""] * 600 + ["=<b>valve"] * 100 + [""] * 200)


@pytest.mark.long
def test_one_file_gives_a_description_a_table_and_a_page_and_a_second_run_keeps_them(log, capsys) -> None:
    code, first = call(capsys, "backtest", log)
    assert code == 0
    assert [(each["alarms"], each["faults_found"]) for each in first["figures"].values()] == [(1, 1)]
    (alarm,) = csv.DictReader(Path("backtest/alarms.csv").read_text().splitlines())
    assert (alarm["start"], alarm["channel"], alarm["fault"]) == ("2030-03-17 17:56:40", "flow", "'=<b>valve")
    page = Path("backtest/report.html").read_text()
    assert (set(re.findall(r'(?:src|href)="(\w+)', page)), "<b>" in page) == ({"data"}, False)
    assert "model.card" in read_inputs("backtest/detector.toml", None)

    given = "--model", "backtest/detector.toml", "--settings", "backtest/settings.toml"
    _, second = call(capsys, "backtest", log, *given)
    assert second["alarms"] == first["alarms"]
    assert {Path(each).parent.name for each in second["files"]} == {"backtest-2"}
    assert not Path("backtest-2/detector.toml").exists()


def test_without_matplotlib_the_alarms_and_a_page_without_plots_are_written(log, capsys, monkeypatch) -> None:
    for name in ("matplotlib", "matplotlib.dates", "matplotlib.figure"):
        monkeypatch.setitem(sys.modules, name, None)
    code, said = call(capsys, "backtest", log)
    assert (code, len(said["alarms"])) == (0, 1)
    assert "no plots. They need Matplotlib" in said["warnings"][-1]
    page = Path("backtest/report.html").read_text()
    assert "All alarms" in page
    assert "<img" not in page


def test_directory_with_files_is_never_written_to(log, capsys) -> None:
    code, said = call(capsys, "backtest", log, "--out", ".")
    assert (code, "overwrites nothing" in said["detail"]) == (2, True)
    assert list(log.parent.iterdir()) == [log]


def test_description_given_as_settings_is_rejected(log, capsys) -> None:
    assert "use --model" in call(capsys, "backtest", log, "--settings", describe(log.parent))[1]["detail"]


def test_model_check_of_a_description_with_a_log_names_the_backtest(log, capsys) -> None:
    assert "fleetfed backtest" in call(capsys, "model", "check", describe(log.parent), "--data", log)[1]["detail"]


@pytest.mark.parametrize(("kind", "baseline"), [("classifier", "most frequent"), ("forecaster", "last value")])
@pytest.mark.long
def test_two_machines_are_compared_with_each_alone_and_a_baseline(tmp_path, capsys, kind, baseline) -> None:
    for seed in (1, 2):
        write_log(tmp_path / f"logs/{seed}.csv", rows(300, seed=seed), [""] * 200 + ["normal"] * 80 + ["worn"] * 20)
    options = "--model", describe(tmp_path, kind), "--learn", "250s", "--out", tmp_path / "out"
    code, said = call(capsys, "backtest", tmp_path / "logs", *options)
    assert (code, list(said["figures"])) == (0, ["fleet", "alone", baseline])
    results = csv.DictReader((tmp_path / "out/results.csv").read_text().splitlines())
    assert [each["state"] for each in results] == ["ok"] * 100
    assert (tmp_path / "out/report.html").read_text().count("<img") == 2


def test_options_settle_a_windows_export_and_the_results_are_not_read_again(log, capsys, monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    log.unlink()
    lines = (f"2030-03-14 {n // 60:02}:{n % 60:02} CET;1,{n * n % 97:03}\n" for n in range(900))
    Path(os.fsdecode(b"s\xfcd.csv")).write_text("time;Kühler\n" + "".join(lines), encoding="cp1252")
    assert run(["backtest", "."]) == 2
    assert "--zone" in capsys.readouterr().err
    assert run(["backtest", ".", "--encoding", "windows-1252", "--zone", "CET=+01:00"]) == 0
    printed = capsys.readouterr().out
    assert "from 2030-03-13 23:00" in printed
    assert printed.split("\n\n")[1].startswith("The detector ")
    code, again = call(capsys, "backtest", ".", "--settings", "backtest/settings.toml")
    assert (code, [line for line in again["assumptions"] if "alarms.csv" in line]) == (0, [])


@pytest.mark.long_cases
@pytest.mark.parametrize(("healthy", "warns"), [("FALSCH", True), ("ok", False), ("", False)])
def test_labels_without_a_normal_one_are_named_if_they_cover_the_log(log, capsys, monkeypatch, healthy, warns) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    write_log(log, rows(900), [healthy] * 600 + ["WAHR"] * 100 + [healthy] * 200)
    code, said = call(capsys, "backtest", log)
    pattern = "meaningless.*'FALSCH', 'WAHR'.*`normal`.*--label-column none"
    assert (code, bool(re.search(pattern, said["warnings"][0]))) == (0, warns)
