"""Covers how an idle device notices that its broker has cut it off without closing the connection."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from fleetfed_testing.brokers import Mosquitto
from fleetfed_testing.device_site import Site

from fleetfed.shared.clock import steady_ms, unix_ms

GATEWAY = "user g-north\ntopic readwrite #\n"
HOUR = 3_600_000


def test_idle_device_names_revocation_an_hour_after_mosquitto_cuts_it_off(
    tmp_path: Path, mosquitto_broker: Callable[..., Mosquitto]
) -> None:
    broker, skipped = mosquitto_broker(acl=f"{GATEWAY}\nuser d-1\ntopic readwrite #\n"), 0
    with closing(Site(tmp_path, broker)) as site:
        site.thread(clock=lambda: unix_ms() + skipped, steady=lambda: steady_ms() + skipped)
        site.wait_status(lambda status: not status["not_ready_reason"] and "d-1" in site.gateway.presence)
        # A message that arrives after the skip would end the silence. The model is the last one.
        site.publish_model()
        site.wait_status(lambda status: status["model_version"] == 1)
        broker.acl_file.write_text(GATEWAY)
        broker.reload()
        skipped = HOUR
        status = site.wait_status(lambda status: "revoked" in status["not_ready_reason"])
        assert "fleetfed join --replace" in status["not_ready_reason"]
