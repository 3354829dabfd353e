"""Covers the metrics of a whole fleet of processes: every metric of the catalog is on somebody's page."""

from __future__ import annotations

import base64
import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from fleetfed_testing.scraping import Scrape, get, scrape
from fleetfed_testing.waiting import PATIENCE, wait_until

from fleetfed.shared.monitoring.catalog import MetricSource, of_role

pytest.importorskip("ai_edge_litert", reason="devices train in LiteRT")
pytest.importorskip("sklearn", reason="the digits come with scikit-learn")

_ONLY_WHEN_IT_HAPPENS = {
    "fleetfed_rejected_total",
    "fleetfed_round_aborts_total",
    "fleetfed_declined_total",
    "fleetfed_device_participations_left",
    # Devices tell of their rounds a minute after the first word.
    "fleetfed_device_rounds_total",
    # Of models that give numbers: digits are classes.
    "fleetfed_model_error",
}


def assert_no_secrets(directory: Path) -> None:
    """No key is in a log, in any form that a program would write it."""
    logs = b"".join(path.read_bytes() for path in (directory / "logs").iterdir())
    keys = [path.read_bytes().strip() for path in (directory / "keys").rglob("*key*") if path.is_file()]
    assert len(keys) > 8
    for key in keys:
        # Of a PEM file, its body's first line.
        text = key.splitlines()[1] if key.startswith(b"-----") else key
        for form in (text, base64.b64encode(key), key.hex().encode(), repr(key)[2:-1].encode()):
            assert len(form) >= 16
            assert form not in logs


@pytest.mark.slow
def test_demo_with_metrics_exports_round_and_device_metrics(tmp_path: Path) -> None:
    directory = tmp_path / "demo"
    options = ["--devices", "4", "--gateways", "2", "--rounds", "2", "--metrics", "--keep"]
    command = [sys.executable, "-P", "-m", "fleetfed.cli", "demo", "--dir", str(directory), *options]
    demo = subprocess.Popen([*command, "--target", "0.05", "--json"], stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    try:
        wait_until(lambda: (directory / "report.json").exists() or demo.poll() is not None, seconds=2 * PATIENCE)
        pages: dict[MetricSource, Scrape] = {}
        for each in json.loads((directory / "prometheus.json").read_text()):
            port = int(each["targets"][0].rpartition(":")[2])
            assert get(port, "/readyz") == (200, "ok\n")
            pages[MetricSource(each["labels"]["role"])] = scrape(port)
    finally:
        demo.send_signal(signal.SIGINT)
        _, log = demo.communicate(timeout=PATIENCE)
    assert_no_secrets(directory)
    assert set(pages) == {MetricSource.COORDINATOR, MetricSource.GATEWAY}, log.decode()
    for role, page in pages.items():
        assert set(of_role(role)) - set(page.kinds) <= _ONLY_WHEN_IT_HAPPENS, role
        assert page.value("fleetfed_ready") == 1
    coordinator = pages[MetricSource.COORDINATOR]
    assert coordinator.value("fleetfed_participation_ratio") == 1
    assert coordinator.value("fleetfed_dropouts_total") == 0
    assert coordinator.value("fleetfed_rounds_to_target") == 1
    assert coordinator.value("fleetfed_masked_sums_total", result="revealed") == 2
    assert len(pages[MetricSource.GATEWAY].labeled("fleetfed_device_cpu_seconds_total", "device")) == 2
