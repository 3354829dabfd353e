"""Write ``status.json``, which reports the device's state to operators and health checks."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import os
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from fleetfed.device.reporting.usage import UsageMeter
from fleetfed.device.round.events import PreparedUpdate
from fleetfed.device.serving.release import ReleaseState
from fleetfed.device.storage.ledger import PrivacySpending
from fleetfed.device.storage.records import Answer, AnswerKind, AnswerOutcome
from fleetfed.device.training.delays import Delays
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import HeldBack
from fleetfed.shared.monitoring.counters import Counters
from fleetfed.shared.mqtt.meter import ByteCount
from fleetfed.shared.system import health
from fleetfed.shared.system.files import write_unsynced
from fleetfed.shared.trust.policy import PrivacyFloor

_log = logging.getLogger(__name__)

TOUCH_INTERVAL_SECONDS: Final = 60.0
"""The file's modification time changes at least this often, which shows that the device is running."""
MAX_AGE_SECONDS: Final = 3 * TOUCH_INTERVAL_SECONDS
"""If the file has not changed for this long, the device counts as not running."""
_NO_DELAYS: Final = Delays()
_MAX_LISTED_ROUNDS: Final = 50
"""Few rounds are kept: each takes 400 bytes, and every change rewrites the whole file, often on flash memory."""
_MAX_FILE_BYTES: Final = 4 << 20
_encode_json: Final = json.JSONEncoder(separators=(",", ":")).encode
_DEFAULT_PRIVACY_DELTA: Final = 1e-6
"""The delta at which epsilon is reported if the policy has none."""


def privacy_status(
    spending: PrivacySpending, total: PrivacySpending, floor: PrivacyFloor | None = None
) -> dict[str, float]:
    """Return the state of the privacy ledger for ``status.json``: one task's participations, and all tasks' cost."""
    delta = floor.max_delta if floor and floor.max_delta else _DEFAULT_PRIVACY_DELTA
    return {
        "participations": spending.participations,
        "most": spending.most,
        "left": max(spending.most - spending.participations, 0),
        "last_round": spending.last_round,
    } | ({"epsilon": _epsilon(total.cost, delta), "delta": delta} if total.cost else {})


@lru_cache(2)
def _epsilon(cost: tuple[float, ...], delta: float) -> float:
    # Imported late: a device without DP rounds does not need it.
    from fleetfed.shared.privacy.cost import spent_epsilon

    return spent_epsilon(cost, delta)


def privacy_line(status: dict[str, float]) -> str:
    """Describe the state of the privacy ledger, as `privacy_status` returns it, in one line."""
    cost = f"; epsilon {status['epsilon']:g} at delta {status['delta']:g} in total" if "epsilon" in status else ""
    if not status.get("most"):
        return f"no round with differential privacy yet{cost}"
    last = f"; last used in round {status['last_round']}" if status["participations"] else ""
    return f"{status['participations']} of {status['most']} participations, {status['left']} left{last}{cost}"


class StatusFile:
    """Collects the status and writes it to the file.

    Args:
        path: the file. Rounds and counts of earlier runs are kept.
        device: the device's id.
        software: name and version.
        answers: the latest stored answers. After a crash, the file may not list them yet.

    Attributes:
        release: the version that applications on this device use.
        usage: the resources that the device has used. The file keeps them across restarts.
        dirty: whether something changed since the file was written.
        urgent: whether a round's outcome is among these changes. Readers attribute the traffic so far to that round.
    """

    def __init__(self, path: Path, *, device: str, software: str, answers: Iterable[Answer] = ()) -> None:
        self._path = path
        self._device = device
        self._software = software
        self._rounds: OrderedDict[int, dict[str, Any]] = OrderedDict()
        self._encoded: dict[int, str] = {}
        self._rejected = Counters()
        self._earlier_traffic = ByteCount()
        self._touched_at = 0
        self.dirty = True
        self.urgent = False
        self.release = ReleaseState()
        self.usage = UsageMeter()
        self._load()
        for answer in answers:
            self.record_answer(answer)

    def on_training_started(self, round_: int, now: Milliseconds, *, purpose: str = "train") -> None:
        """Record that the work for a round with this purpose started."""
        self._row(round_).update(train_started=now, train_ended=0, outcome="training", purpose=purpose)

    def on_update_made(
        self, round_: int, now: Milliseconds, update: PreparedUpdate, *, size: int, delays: Delays = _NO_DELAYS
    ) -> None:
        """Record an update of ``size`` bytes and how its training went."""
        started = min(self._row(round_)["train_started"] + delays.waiting, now)
        self._row(round_).update(train_started=started, train_ended=now, update_bytes=size, outcome="sent")
        if (training := update.training) is None:
            return
        # Extrapolate to the planned steps. The remaining steps would not read the examples again.
        trained_ms = max(0, now - started - delays.reading)
        remaining_ms = trained_ms * max(training.planned - training.steps, 0) / max(training.steps, 1)
        self._row(round_).update(
            work_time=now - started + round(remaining_ms),
            steps=training.steps,
            loss=round(training.training_loss, 6),
            weight=update.weight,
            clipped=round(update.clipped, 6),
            holdout_examples=training.holdout_examples,
            holdout_score=round(training.holdout_score, 6),
            before_score=round(training.before_score, 6),
        )

    @property
    def work_time(self) -> Milliseconds:
        """How long this device needs for all planned steps of the last plan; 0 before the first plan."""
        return next((row["work_time"] for row in reversed(self._rounds.values()) if row.get("work_time")), 0)

    def record_outcome(self, round_: int, outcome: str, detail: str = "") -> None:
        """Record the outcome of a round, with a human-readable detail."""
        row = self._row(round_)
        row["outcome"] = outcome
        if detail:
            row["detail"] = detail
        self.urgent = True

    def record_answer(self, answer: Answer) -> None:
        """Record the outcome of an answer, as far as it is known."""
        if answer.kind is AnswerKind.DECLINE:
            self.record_outcome(answer.round, f"declined:{answer.reason}")
        elif answer.outcome is AnswerOutcome.REJECTED:
            self.record_outcome(answer.round, f"rejected:{answer.reason}")
        elif answer.outcome is AnswerOutcome.UNANSWERED or answer.undecided:
            self.record_outcome(answer.round, str(answer.outcome))
        else:
            self.record_result(answer)

    def record_result(self, answer: Answer) -> str:
        """Record whether a version includes an accepted update, and return the result as text."""
        if answer.version:
            purpose = self._row(answer.round).get("purpose", "train")
            version = f"version {answer.version}"
            target = {"train": version, "evaluate": f"the evaluation of {version}"}.get(purpose, f"the {purpose}")
            text = f"counted in {target}"
        elif answer.outcome is AnswerOutcome.VOID:
            text = f"not counted: {answer.reason}"
        else:
            text = "accepted; the gateway no longer knows whether it was counted"
        self._row(answer.round).update(outcome=str(answer.outcome), result=text)
        return text

    def count_rejection(self, reason: str) -> None:
        """Count a rejected message."""
        self._rejected.add(reason)
        self.dirty = True

    def mark_changed(self) -> None:
        """Schedule a write of the file, because something else changed."""
        self.dirty = True

    def total_traffic(self, wire: ByteCount) -> ByteCount:
        """Return the bytes on the connections of this run and of all earlier ones."""
        return self._earlier_traffic + wire

    def touch_if_due(self, now: Milliseconds) -> Milliseconds:
        """Update the file's time if that is due; return when it is due again, in unix milliseconds."""
        if not 0 <= now - self._touched_at < TOUCH_INTERVAL_SECONDS * 1000:
            self._touched_at = now
            with contextlib.suppress(OSError):
                health.touch(self._path)
        return self._touched_at + round(TOUCH_INTERVAL_SECONDS * 1000)

    def write(self, now: Milliseconds, wire: ByteCount, facts: Mapping[str, Any]) -> None:
        """Replace the file atomically.

        Args:
            now: unix milliseconds.
            wire: the bytes sent and received in this run.
            facts: the state of the process. ``not_ready_reason`` is a problem with the connection, with trust, or with
                any process that keeps failing: the device counts as unhealthy. A problem with the data is in
                ``not_ready`` only: such a device counts as healthy, so that it does not stop an upgrade. The
                same holds for ``sensor_broker`` and ``sensor_input``.
        """
        total = self.total_traffic(wire)
        status = {
            "id": self._device,
            "role": "device",
            "pid": os.getpid(),
            "pid_namespace": health.pid_namespace(),
            "software": self._software,
            "updated": now,
            **facts,
            "release": dataclasses.asdict(self.release),
            "wire": {"sent": total.sent, "received": total.received},
            "usage": self.usage.state(),
            "rejected": self._rejected.snapshot(),
        }
        # Most of the file is old rounds, which are encoded only once.
        self._encoded = {key: self._encoded.get(key) or _encode_json(row) for key, row in self._rounds.items()}
        text = f'{_encode_json(status)[:-1]},"rounds":[{",".join(self._encoded.values())}]}}\n'
        write_unsynced(self._path, text.encode())
        self._touched_at = now
        self.dirty = self.urgent = False

    def _row(self, round_: int) -> dict[str, Any]:
        self.dirty = True
        self._encoded.pop(round_, None)
        row = self._rounds.get(round_)
        if row is None:
            row = self._rounds[round_] = {
                "round": round_,
                "train_started": 0,
                "train_ended": 0,
                "update_bytes": 0,
                "steps": 0,
                "loss": 0.0,
                "outcome": "",
            }
            if len(self._rounds) > _MAX_LISTED_ROUNDS:
                self._rounds.popitem(last=False)
        return row

    def _load(self) -> None:
        """Load the rounds and counts of earlier runs. Start empty if the file is missing or corrupt."""
        try:
            if self._path.stat().st_size > _MAX_FILE_BYTES:
                raise ValueError("it is too large")
            status = json.loads(self._path.read_text())
            self._rounds.update((int(row["round"]), dict(row)) for row in status["rounds"][-_MAX_LISTED_ROUNDS:])
            for reason, count in status["rejected"].items():
                self._rejected.add(str(reason), int(count))
            # Load the usage first: without it, traffic that was already reported would be reported again.
            self.usage = UsageMeter(status["usage"])
            self._earlier_traffic = ByteCount(int(status["wire"]["sent"]), int(status["wire"]["received"]))
            # Restore the holdback, because the coordinator may assess the release before the device checks it again.
            if status["release"]["held_back"]:
                version, reason, detail = (status["release"][key] for key in ("version", "held_back", "detail"))
                self.release = ReleaseState(int(version), str(HeldBack(reason)), str(detail))
        except FileNotFoundError:
            return
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            _log.warning("cannot read %s (%s). Its history and counts start again", self._path, error)
