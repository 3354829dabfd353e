"""The report of a small local fleet, from facts with known answers."""

from __future__ import annotations

from typing import Any

from fleetfed.sdk.local import report
from fleetfed.shared.control.replies import RoundRow
from fleetfed.shared.wire.metric import Metric
from fleetfed_testing.replies import reply

FACTS = {
    "tiers": 1,
    "model": "digits",
    "metric": Metric.ACCURACY,
    "data": "digits",
    "model_bytes": 5000,
    "broker": "embedded",
    "tls": True,
    "auth": "certificates",
    "seconds": 9.0,
    "setup_seconds": 3.0,
}


def entry(number: int, *, opened: int, closed: int, accuracy: float, outcome: str = "committed") -> RoundRow:
    made = outcome == "committed"
    return reply(
        RoundRow,
        round=number,
        outcome=outcome,
        version=number + 1 if made else 0,
        accuracy=accuracy if made else None,
        contributors=2 if made else 0,
        update_bytes=100 if made else 0,
        update_bytes_total=200 if made else 0,
        patch_bytes=50 if made else 0,
        opened=opened,
        closed=closed,
    )


def device(digest: str, intervals: list[tuple[int, int]], *, sent: int, received: int) -> dict[str, Any]:
    return {
        "model_sha256": digest,
        "wire": {"sent": sent, "received": received},
        "rss_mb_max": 40.5,
        "rejected": {"late": 1},
        "rounds": [{"train_started": start, "train_ended": end} for start, end in intervals],
    }


def small_report() -> report.Report:
    history = [
        entry(1, opened=1000, closed=2000, accuracy=0.5),
        entry(2, opened=2000, closed=2300, accuracy=0, outcome="aborted"),
        entry(3, opened=3000, closed=3400, accuracy=0.9),
    ]
    rounds = [
        report.summarize_round(row, Metric.ACCURACY, wire_up=100 * n, wire_down=300 * n)
        for n, row in enumerate(history, start=1)
    ]
    return report.build(
        rounds=rounds,
        devices={
            "d-1": device("aa", [(1100, 1500), (3100, 3200)], sent=1000, received=4000),
            "d-2": device("aa", [(1400, 1700), (3300, 3500)], sent=500, received=4000),
        },
        gateways={"g-1": {"wire": {"sent": 70, "received": 80}}},
        coordinator={"model_sha256": "aa"},
        run_attributes=FACTS,
        parameters=1000,
    )
