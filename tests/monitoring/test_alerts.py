"""Covers each alert with Prometheus' rule tester: it fires on its failure and not in a healthy fleet."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from typing import Any, Final

import pytest
import yaml
from fleetfed_testing.alert_series import FIRING, HEALTHY, HOUR, cloud
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.prometheus import ALERTS, hurried, seconds
from fleetfed_testing.site_tree import SiteTree
from prometheus_client import generate_latest

from fleetfed.cloud_coordinator.coordinator.monitoring import add_metrics
from fleetfed.shared.monitoring.catalog import SERIES_NAMES, MetricSource
from fleetfed.shared.monitoring.failures import COUNTED_MODES
from fleetfed.shared.monitoring.samples import Samples
from fleetfed.shared.wire.messages import MemberState

ROOT: Final = Path(__file__).resolve().parents[2]
REAL: Final = ROOT / "tests/monitoring/test_real_alerts.py"
RUNBOOKS: Final = ROOT / "docs/runbooks"
_PROMETHEUS: Final = {"up"}
_NAME: Final = re.compile(r"\b(?:fleetfed|process)_[a-z_]+\b")


def rules() -> list[dict[str, Any]]:
    groups = yaml.safe_load(ALERTS.read_text())["groups"]
    return [rule for group in groups for rule in group["rules"]]


def _kebab(alert: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "-", alert.removeprefix("Fleetfed")).lower()


def _replay(tmp_path: Path, cases: list[tuple[str, dict[str, str], int]]) -> subprocess.CompletedProcess[str]:
    """Run promtool; a case is an alert (or empty for any), the series, and how many are to fire after three hours."""
    tests = [
        {
            "interval": "1m",
            "name": alert or "healthy",
            "input_series": [{"series": name, "values": values} for name, values in series.items()],
            "promql_expr_test": [
                {
                    "expr": f'count(ALERTS{{{_which(alert)}alertstate="firing"}}) or vector(0)',
                    "eval_time": f"{3 * HOUR}m",
                    "exp_samples": [{"labels": "{}", "value": count}],
                }
            ],
        }
        for alert, series, count in cases
    ]
    path = tmp_path / "tests.yml"
    path.write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "evaluation_interval": "5m", "tests": tests}))
    return subprocess.run(["promtool", "test", "rules", str(path)], capture_output=True, text=True, check=False)


def _which(alert: str) -> str:
    return f'alertname="{alert}",' if alert else ""


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.needs("promtool")
def test_every_alert_fires_on_its_trigger_series_and_not_on_healthy_data(tmp_path: Path) -> None:
    cases = [(alert, series, 1) for alert, series in FIRING.items()]
    done = _replay(tmp_path, [*cases, ("", HEALTHY, 0)])
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.long
@pytest.mark.needs("promtool")
def test_trust_expiry_alert_fires_60_days_ahead(tmp_path: Path) -> None:
    series = 'fleetfed_trust_expiry_timestamp_seconds{metadata="targets"}'
    cases = [("FleetfedTrustExpires", {series: f"{days * 86400}x200"}, fires) for days, fires in ((61, 0), (60, 1))]
    done = _replay(tmp_path, cases)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.needs("promtool")
@pytest.mark.long
def test_certificate_alert_fires_60_days_ahead_except_for_devices(tmp_path: Path) -> None:
    def series(role: str, days: int) -> dict[str, str]:
        return {
            'fleetfed_certificate_expiry_timestamp_seconds{instance="a"}': f"{days * 86400}x200",
            f'fleetfed_build_info{{instance="a",role="{role}"}}': "1x200",
        }

    cases = [("gateway", 61, 0), ("gateway", 60, 1), ("device", 45, 0), ("device", 14, 1)]
    done = _replay(tmp_path, [("FleetfedCertificateExpires", series(role, days), fires) for role, days, fires in cases])
    assert done.returncode == 0, done.stdout + done.stderr


def _site_series(world: World) -> dict[str, str]:
    """Return the coordinator's series about sites, as two tasks would export them for three hours."""
    samples = Samples(MetricSource.COORDINATOR)
    add_metrics(samples, world.coordinator)
    page = generate_latest(samples).decode()
    lines = re.findall(r"^(fleetfed_(?:site|fleet)_\w+)\{(.*)\} (\S+)$", page, re.MULTILINE)
    return {cloud(name, labels, f'task="{task}"'): f"{value}x200" for name, labels, value in lines for task in "ab"}


@pytest.mark.needs("promtool")
@pytest.mark.long
async def test_cut_uplink_fires_one_alert_for_that_site_also_after_a_restart_above_it(tmp_path: Path) -> None:
    world = World(tmp_path)
    tree = SiteTree(world)
    await tree.publish()
    # The site east stays invited.
    await tree.start("north", "west", "south", "ward")
    connected = _site_series(world)
    await tree.announce("south", MemberState.LOST)
    cut = _site_series(world)
    await world.restart()
    await tree.start("north", "west")
    restarted = _site_series(world)
    await world.close()
    # Prometheus still reaches the gateway of south, but not that of ward.
    gateways = {
        'fleetfed_build_info{job="fleetfed",instance="s",site="south"}': "1x200",
        'fleetfed_ready{job="fleetfed",instance="s"}': "0x200",
        'fleetfed_build_info{job="fleetfed",instance="w",site="ward"}': "1x5",
        'up{job="fleetfed",instance="w"}': "0x200",
    }
    cases = [("", connected, 0), ("", connected | gateways, 2)]
    for series in (cut | gateways, restarted | gateways):
        cases += [("", series, 1), ('FleetfedSiteDown",site="south', series, 1)]
    # A task that is added during the outage has never heard from the site.
    added_task = {
        cloud("fleetfed_site_connected", 'site="south"', 'task="c"'): "0x200",
        cloud("fleetfed_site_state", 'site="south",state="invited"', 'task="c"'): "1x200",
    }
    cases.append(('FleetfedSiteDown",site="south', restarted | added_task, 1))
    done = _replay(tmp_path, cases)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.long
@pytest.mark.needs("promtool")
def test_alert_replay_fails_when_an_expected_alert_does_not_fire(tmp_path: Path) -> None:
    assert _replay(tmp_path, [("FleetfedRoundsWait", HEALTHY, 1)]).returncode != 0


def test_every_alert_has_a_trigger_series() -> None:
    assert {rule["alert"] for rule in rules()} == FIRING.keys()


def test_every_alert_has_a_test_with_real_processes() -> None:
    # Those that it waits for; a name may stand among the quiet ones too.
    real = set(re.findall(r'"(Fleetfed\w+)": ', REAL.read_text()))
    assert real == FIRING.keys()


@pytest.mark.parametrize(
    ("duration", "expected"), [("5m", 300), ("1h30m", 5400), ("90s", 90), ("500ms", 0.5), ("1d", 86_400)]
)
def test_prometheus_durations_are_parsed_to_seconds(duration: str, expected: float) -> None:
    assert seconds(duration) == expected


@pytest.mark.parametrize("duration", ["", "5", "m", "5 m", "1h-", "1x"])
def test_invalid_prometheus_duration_raises_value_error(duration: str) -> None:
    with pytest.raises(ValueError, match="no duration"):
        seconds(duration)


RULE: Final = {"alert": "A", "expr": 'rate(a{b="c[1h]"}[1h]) > 300 and max_over_time(b[10m]) > 5', "for": "15m"}


def test_rule_acceleration_scales_only_durations() -> None:
    (group,) = yaml.safe_load(hurried(ALERTS.read_text(), factor=1.0, least=0.0))["groups"][:1]
    assert group["name"] == "fleetfed-rounds"
    text = yaml.safe_dump({"groups": [{"name": "g", "rules": [RULE, {"alert": "B", "expr": "b > 3600"}]}]})
    first, second = yaml.safe_load(hurried(text, factor=120.0, least=6.0))["groups"][0]["rules"]
    assert first["expr"] == 'rate(a{b="c[1h]"}[30000ms]) > 300 and max_over_time(b[6000ms]) > 5'
    assert first["for"] == "7500ms"
    assert second == {"alert": "B", "expr": "b > 3600"}


@pytest.mark.long
@pytest.mark.needs("promtool")
def test_original_and_accelerated_rules_pass_promtool_check(tmp_path: Path) -> None:
    faster = tmp_path / "faster.yml"
    faster.write_text(hurried(ALERTS.read_text(), factor=120.0, least=3.0))
    subprocess.run(["promtool", "check", "rules", str(ALERTS), str(faster)], check=True, capture_output=True)


@pytest.mark.parametrize(
    "change", [{"expr": "a offset 1h > 1"}, {"expr": "max_over_time(a[1h:5m]) > 1"}, {"keep_firing_for": "5m"}]
)
def test_rule_acceleration_rejects_unsupported_duration_syntax(change: dict[str, str]) -> None:
    text = yaml.safe_dump({"groups": [{"name": "g", "rules": [RULE | change]}]})
    with pytest.raises(ValueError):
        hurried(text, factor=2.0, least=1.0)


@pytest.mark.parametrize("rule", rules(), ids=lambda rule: str(rule["alert"]))
def test_every_alert_has_a_runbook_a_failure_mode_and_known_series(rule: dict[str, Any]) -> None:
    assert rule["labels"]["severity"] in ("page", "ticket", "info")
    assert rule["labels"]["failure"] in COUNTED_MODES
    used = set(_NAME.findall(rule["expr"]))
    assert used <= SERIES_NAMES | _PROMETHEUS, used - SERIES_NAMES
    runbook = rule["annotations"]["runbook_url"]
    assert runbook == f"docs/runbooks/{_kebab(rule['alert'])}.md"
    assert (ROOT / runbook).is_file()


def test_the_list_of_runbooks_has_every_alert_with_its_severity() -> None:
    text = (RUNBOOKS / "README.md").read_text()
    for rule in rules():
        assert f"[{rule['alert']}]({_kebab(rule['alert'])}.md) | {rule['labels']['severity']} |" in text


def test_every_runbook_belongs_to_an_alert() -> None:
    wanted = {f"{_kebab(rule['alert'])}.md" for rule in rules()} | {"README.md"}
    assert {path.name for path in RUNBOOKS.iterdir()} == wanted
