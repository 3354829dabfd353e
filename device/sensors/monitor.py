"""Turn one machine's latest window into a result, and remember its alarms and its stuck sensors."""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

import numpy as np

from fleetfed.device.sensors.messages import ResultState, SensorResult, iso_time
from fleetfed.device.serving import calibration
from fleetfed.device.serving.loaded_model import LoadedModel
from fleetfed.shared.data.readings.recording import ALARM, NO_END, Stretch
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.series import Series
from fleetfed.shared.wire import codec

_log = logging.getLogger(__name__)

_CLEAR_SCORE: Final = 1.5
"""A score from which on noise does not end an alarm."""
_LARGEST_STATE: Final = 2 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenAlarm:
    """An alarm that has not ended.

    Attributes:
        since: the Unix time of its first window's first row.
        time, window, score: the time of its latest window, that window as float32, and its score.
        version, calibrated, margin: the model version, the machine's threshold and the margin at that time.
        threshold: the threshold in use, which may be lower than ``calibrated``.
        is_dismissed: whether the owner has declared it normal.
    """

    since: float
    time: float
    window: bytes
    score: float
    version: int
    calibrated: float
    margin: float
    threshold: float
    is_dismissed: bool = False


@dataclass(slots=True, kw_only=True)
class _State:
    """What survives a restart: the alarm, each channel's last value and its number of rows, and the stuck channels."""

    alarm: OpenAlarm | None = None
    values: dict[str, float] = field(default_factory=dict)
    repeats: dict[str, int] = field(default_factory=dict)
    stuck: tuple[str, ...] = ()


def _restore(machine: str, state: bytes, alarm_since: float | None) -> _State:
    try:
        return codec.decode(_State, state, limit=_LARGEST_STATE)
    except RemoteProtocolError as error:
        _log.error(
            "the stored state of machine %r cannot be read: %s. Stuck sensors are detected anew, and an open alarm "
            "lasts until a window scores as normal",
            machine,
            error,
        )
    if alarm_since is None:
        return _State()
    # No real margin is 0, so the calibrated threshold applies.
    alarm = OpenAlarm(
        since=alarm_since, time=alarm_since, window=b"", score=1.0, version=0, calibrated=0.0, margin=0.0, threshold=0.0
    )
    return _State(alarm=alarm)


class Monitor:
    """The results of one machine.

    Args:
        machine: its name.
        state: the result of `encode` before a restart, or nothing.
        alarm_since: the start of the stored stretch of an open alarm, or None. It replaces an unreadable state.

    Attributes:
        failure: the cause of the last result in the state `failed`.
    """

    def __init__(self, machine: str, state: bytes = b"", alarm_since: float | None = None) -> None:
        self._machine = machine
        self._state = _restore(machine, state, alarm_since) if state else _State()
        self._unsaved: dict[float, Stretch] = {}
        self._stretch: Stretch | None = None
        self.failure = ""

    @property
    def has_alarm(self) -> bool:
        """Whether an alarm is open."""
        return self._state.alarm is not None

    def encode(self) -> bytes:
        """Return the state to store."""
        return codec.encode(self._state)

    def take_alarms(self) -> list[Stretch]:
        """Return the stretches that have changed since the last call. That of an open alarm has no end."""
        taken, self._unsaved = self._unsaved, {}
        return list(taken.values())

    def on_label(self, label: Stretch) -> None:
        """Let the next calibration end an alarm whose later half the owner declares normal, and judge pauses anew."""
        if label.is_normal:
            self._state.stuck = ()
        alarm = self._state.alarm
        if alarm is not None and label.before > (alarm.since + alarm.time) / 2:
            self._state.alarm = replace(alarm, is_dismissed=label.is_normal)

    def result(self, time: float, window: Array, series: Series, model: LoadedModel | None) -> SensorResult:
        """Return the result for a window of shape (rows, channels), whose last row is at this Unix time."""
        entry = model.about.get("machines", {}).get(self._machine) if model else None
        result = SensorResult(time=iso_time(time), state=ResultState.OK, version=model.about["version"] if model else 0)
        is_detector = model is not None and "anomaly" in model.about
        is_learning = model is None or (is_detector and not calibration.is_ready(entry))
        if model is not None and not is_detector:
            self._end_alarm(time)
        stuck = self._find_stuck(window[-1], series, entry)
        # The first windows are incomplete anyway, so only a sensor that is silent now is news.
        is_missing = np.isnan(window[-1:] if is_learning else window).any(axis=0)
        if is_missing.any():
            missing = tuple(series.names[index] for index in np.flatnonzero(is_missing))
            result = replace(result, state=ResultState.MISSING, channels=missing)
        elif stuck:
            result = replace(result, state=ResultState.STUCK, channels=stuck)
        elif model is None or is_learning:
            result = replace(result, state=ResultState.LEARNING)
        else:
            result = self._with_output(result, time, window, series, model)
        return replace(result, alarm=True) if self._state.alarm else result

    def _find_stuck(self, row: Array, series: Series, entry: Mapping[str, Any] | None) -> tuple[str, ...]:
        state, stuck = self._state, []
        limits = entry["stuck_after"] if entry else [0] * len(row)
        for name, value, limit in zip(series.names, row.tolist(), limits, strict=True):
            if value == state.values.get(name):
                state.repeats[name] += 1
            elif not math.isnan(value):
                state.values[name], state.repeats[name] = value, 1
            repeats = state.repeats.get(name, 0)
            # A channel has no limit once all its changing readings have expired.
            is_stuck = repeats >= limit if limit else name in state.stuck and repeats > 1
            if is_stuck:
                stuck.append(name)
        state.stuck = tuple(stuck)
        return state.stuck

    def _with_output(
        self, result: SensorResult, time: float, window: Array, series: Series, model: LoadedModel
    ) -> SensorResult:
        try:
            if "anomaly" in model.about:
                return self._with_score(result, time, window, series, model)
            outputs = model.predict(window)
            _check_finite(outputs)
            if series.horizon:
                forecast = dict(zip(series.names, outputs.tolist(), strict=True))
                return replace(result, forecast=forecast, forecast_time=iso_time(time + series.horizon * series.period))
            # A single score is the probability of the second of two classes.
            probability = float(max(outputs.max(), 1 - outputs.sum())) if model.about["probabilities"] else None
            return replace(result, label=model.name_classes(outputs), probability=probability)
        # The runtimes raise ValueError and RuntimeError for a graph that they can load but not run.
        except (ConfigError, ValueError, RuntimeError) as error:
            if str(error) != self.failure:
                self.failure = str(error)
                _log.error("model version %d gives no result: %s", result.version, error)
            return replace(result, state=ResultState.FAILED)

    def _with_score(
        self, result: SensorResult, time: float, window: Array, series: Series, model: LoadedModel
    ) -> SensorResult:
        found = model.anomaly(window, machine=self._machine)
        margin = model.about["machines"][self._machine]["anomaly"]["margin"]
        threshold = self._threshold(model, window, found.threshold, margin)
        score = found.error / threshold
        _check_finite(score)
        if score > 1:
            before = self._state.alarm
            self._state.alarm = OpenAlarm(
                since=before.since if before else self._begin_alarm(time - (len(window) - 1) * series.period),
                time=time,
                window=window.tobytes(),
                score=score,
                version=result.version,
                calibrated=found.threshold,
                margin=margin,
                threshold=threshold,
                # An alarm that outlasts the calibration after its label is protected again.
                is_dismissed=before is not None and before.is_dismissed and before.calibrated == found.threshold,
            )
        else:
            self._end_alarm(time)
        return replace(result, score=score, alarm=score > 1, channel=series.names[found.channel])

    def _threshold(self, model: LoadedModel, window: Array, calibrated: float, margin: float) -> float:
        """Return the threshold. During an alarm, a new release must find the alarm's last window alarming too."""
        alarm = self._state.alarm
        if alarm is None or alarm.is_dismissed or alarm.margin != margin:
            return calibrated
        if (alarm.version, alarm.calibrated) == (model.about["version"], calibrated):
            return alarm.threshold
        if len(alarm.window) == window.nbytes:
            window = np.frombuffer(alarm.window, np.float32).reshape(window.shape)
        error: float = model.anomaly(window, machine=self._machine).error
        lowered = error / min(alarm.score, _CLEAR_SCORE)
        if not 0 < lowered < calibrated:
            return calibrated
        _log.warning(
            "the threshold of machine %r is lowered, so that the new release keeps its alarm. If the alarm outlasts "
            "the repair, label the time since then as normal",
            self._machine,
        )
        return lowered

    def _begin_alarm(self, since: float) -> float:
        """Open a stretch and return its start. It continues the last one if they overlap."""
        if self._stretch is not None and self._stretch.since <= since <= self._stretch.before:
            since = self._stretch.since
        self._unsaved[since] = Stretch(since, NO_END, ALARM)
        return since

    def _end_alarm(self, time: float) -> None:
        if (alarm := self._state.alarm) is not None:
            self._unsaved[alarm.since] = self._stretch = Stretch(alarm.since, time, ALARM)
            self._state.alarm = None


def _check_finite(outputs: Any) -> None:
    if not np.isfinite(outputs).all():
        raise ValueError("its output is not finite")
