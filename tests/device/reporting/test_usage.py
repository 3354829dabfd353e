"""Each byte and second is reported once."""

from __future__ import annotations

import json

import pytest

from fleetfed.device.reporting import usage
from fleetfed.device.reporting.usage import UsageMeter
from fleetfed.shared.mqtt.meter import ByteCount
from fleetfed.shared.wire.update import Usage


def test_usage_is_reported_until_an_update_is_accepted_also_over_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "processor_ms", lambda: 70)
    meter = UsageMeter()
    meter.on_training_started(1000)
    meter.on_training_ended(1050)
    assert meter.report(ByteCount(10, 500)) == Usage(10, 500, 70, 50)
    assert meter.report(ByteCount(120, 600)) == Usage(120, 600, 70, 50), "the first update was late"
    meter = UsageMeter(json.loads(json.dumps(meter.state())))
    meter.on_accepted(100)
    assert meter.report(ByteCount(225, 640)) == Usage(5, 40, 70, 0)
