"""Results and costs of a run, from the coordinator's history and the counters of every process."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.control.replies import ReleaseRow, RoundRow
from fleetfed.shared.wire.metric import Metric, Score

if TYPE_CHECKING:
    from fleetfed.sdk.checks.original import OriginalComparison
    from fleetfed.sdk.comparison.result import Comparison

_FLOAT32_BYTES: Final = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundSummary:
    """One finished round.

    Attributes:
        round, version: the round and version numbers. The version is 0 if the round made none.
        outcome: a value of `messages.Outcome`.
        metric: metric of the model.
        score: score of the version on the coordinator's validation set, or else of the previous version on the
            devices' held-out examples; None if there is neither.
        baseline: score of the trivial baseline on the same examples, or None.
        in_percent: as in `Score`.
        participants: number of devices whose updates are in the version.
        update_bytes: total size of the participants' updates.
        patch_bytes: size of the patch.
        opened, closed: when the round opened and closed, in Unix time.
        wire_up, wire_down: total bytes that all devices have sent and received since the start of the run, as last
            reported when the round closed.
    """

    round: int
    version: int
    outcome: str
    metric: Metric
    score: float | None
    baseline: float | None = None
    in_percent: bool = False
    participants: int
    update_bytes: int
    patch_bytes: int
    opened: Milliseconds
    closed: Milliseconds
    wire_up: int = 0
    wire_down: int = 0

    @property
    def seconds(self) -> float:
        """Duration of the round in seconds."""
        return (self.closed - self.opened) / 1000


def summarize_round(row: RoundRow, metric: Metric, *, wire_up: int = 0, wire_down: int = 0) -> RoundSummary:
    """Convert one round of the coordinator's history."""
    score = Score.of(row.metrics, metric)
    return RoundSummary(
        round=row.round,
        version=row.version,
        outcome=row.outcome,
        metric=metric,
        score=score.value if score else None,
        baseline=score.baseline if score else None,
        in_percent=score is not None and score.in_percent,
        participants=row.contributors,
        update_bytes=row.update_bytes_total,
        patch_bytes=row.patch_bytes,
        opened=row.opened,
        closed=row.closed,
        wire_up=wire_up,
        wire_down=wire_down,
    )


def union(intervals: Iterable[tuple[int, int]], *, within: tuple[int, int]) -> int:
    """Return the length of the union of intervals, clipped to ``within``.

    >>> union([(0, 4), (2, 6), (8, 9)], within=(1, 100))
    6
    """
    low, high = within
    covered = 0
    end = low
    for start, stop in sorted(intervals):
        start, stop = max(start, end), min(stop, high)
        if stop > start:
            covered += stop - start
            end = stop
    return covered


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """Content of ``report.json``; times in seconds, sizes in bytes.

    Attributes:
        metric: the model's metric. Its name replaces ``score`` in the JSON keys, as in ``final_accuracy``.
        final_score: score of the last version.
        score_by_round: score of each round that made a version.
        baseline_score: the trivial baseline of ``final_score``. The file has it only if it is known.
        in_percent: as in `Score`.
        rounds: number of rounds that made a version.
        parameters: number of trainable values of the model.
        model_bytes: size of the .tflite.
        update_bytes_mean, patch_bytes_mean: mean size of an update and of a patch, as sent.
        update_budget_bytes: size above which a masked update is sketched. It is 0 in plain and DP rounds.
        wire_bytes_up, wire_bytes_down: bytes that the devices sent and received, including MQTT and TLS overhead.
        gateway_bytes_up, gateway_bytes_down: bytes that the gateways sent and received on their upstream connections.
            These include the site's traffic if a gateway has only one connection.
        float32_bytes_up, float32_bytes_down: traffic of the same rounds with uncompressed float32 updates and models.
        seconds_per_round_median: median time from a round's opening to its close.
        overhead_seconds_per_round_median: the part of that time in which no device was training.
        device_rss_mb_max: largest resident memory of any device process.
        model_sha256: hash of the coordinator's last version.
        device_model_sha256: hash of each device's final model file.
        seconds: duration of the whole run, including set-up and stop.
        setup_seconds: seconds until the first round opened.
        mode: value of the `Mode`.
        who_learned_what: description of who could read what.
        release: the release that applications get, if any. It may be older than the last version.
        release_notes: what applications have and why, with the status's warnings.
        comparison: the run and its baselines. The file has it only with ``--compare``.
        original: the original's scores beside the release's. The file has it only if the model arrived trained.
    """

    metric: Metric
    final_score: float | None
    score_by_round: list[float]
    baseline_score: float | None = None
    in_percent: bool = False
    rounds: int
    devices: int
    gateways: int
    tiers: int
    parameters: int
    model: str
    data: str
    model_bytes: int
    update_bytes_mean: float
    patch_bytes_mean: float
    wire_bytes_up: int
    wire_bytes_down: int
    gateway_bytes_up: int
    gateway_bytes_down: int
    float32_bytes_up: int
    float32_bytes_down: int
    seconds_per_round_median: float
    overhead_seconds_per_round_median: float
    device_rss_mb_max: float
    broker: str
    tls: bool
    auth: str
    model_sha256: str
    device_model_sha256: dict[str, str]
    rejected: dict[str, int]
    seconds: float
    setup_seconds: float
    mode: str = "plain"
    who_learned_what: str = ""
    update_budget_bytes: int = 0
    wire_by_round: list[dict[str, Any]] = field(default_factory=list)
    release: ReleaseRow | None = None
    release_notes: Sequence[str] = ()
    comparison: Comparison | None = None
    original: OriginalComparison | None = None

    @property
    def identical(self) -> bool:
        """Whether every device has the coordinator's exact file."""
        return all(digest == self.model_sha256 for digest in self.device_model_sha256.values())

    def to_json(self) -> dict[str, Any]:
        """Return the content of the file as plain values."""
        table = {name.replace("score", self.metric): value for name, value in asdict(self).items()}
        del table["comparison"]
        del table["original"]
        if self.baseline_score is None:
            del table[self.metric.of_baseline]
        if self.comparison:
            table["comparison"] = self.comparison.to_json()
        if self.original:
            table["original"] = self.original.to_json()
        return table


def overhead_by_round(rounds: Sequence[RoundSummary], training_intervals: Iterable[tuple[int, int]]) -> list[float]:
    """Return the seconds of each round in which no device was training."""
    intervals = list(training_intervals)
    return [
        round_.seconds - union(intervals, within=(round_.opened, round_.closed)) / 1000
        for round_ in rounds
        if round_.version
    ]


def build(
    *,
    rounds: Sequence[RoundSummary],
    devices: Mapping[str, Mapping[str, Any]],
    gateways: Mapping[str, Mapping[str, Any]],
    coordinator: Mapping[str, Any],
    run_attributes: Mapping[str, Any],
    parameters: int,
) -> Report:
    """Build the report.

    Args:
        rounds: the rounds in order.
        devices, gateways: each member's last ``status.json``, by id.
        coordinator: the coordinator's last ``status.json``.
        run_attributes: further attributes, known from the run itself.
        parameters: number of model parameters.
    """
    versioned_rounds = [round_ for round_ in rounds if round_.version]
    participations = sum(round_.participants for round_ in versioned_rounds)
    training_intervals = _training_times(devices)
    scores = [round_.score for round_ in versioned_rounds if round_.score is not None]
    rejected: dict[str, int] = {}
    for status in (*devices.values(), *gateways.values(), coordinator):
        for reason, count in status.get("rejected", {}).items():
            rejected[reason] = rejected.get(reason, 0) + count
    baseline = None
    patch_bytes = seconds = overhead_seconds = 0.0
    if versioned_rounds:
        baseline = versioned_rounds[-1].baseline
        patch_bytes = statistics.fmean(round_.patch_bytes for round_ in versioned_rounds)
        seconds = statistics.median(round_.seconds for round_ in versioned_rounds)
        overhead_seconds = statistics.median(overhead_by_round(versioned_rounds, training_intervals))
    update_bytes = sum(round_.update_bytes for round_ in versioned_rounds)
    memory_peaks = [float(status.get("rss_mb_max", 0)) for status in devices.values()]
    device_models = {name: str(status.get("model_sha256", "")) for name, status in devices.items()}
    return Report(
        final_score=scores[-1] if scores else None,
        score_by_round=scores,
        baseline_score=baseline,
        in_percent=any(round_.in_percent for round_ in versioned_rounds),
        rounds=len(versioned_rounds),
        devices=len(devices),
        gateways=len(gateways),
        parameters=parameters,
        update_bytes_mean=update_bytes / max(1, participations),
        patch_bytes_mean=patch_bytes,
        wire_bytes_up=_sum_traffic(devices, "sent"),
        wire_bytes_down=_sum_traffic(devices, "received"),
        gateway_bytes_up=_sum_upstream(gateways, "sent"),
        gateway_bytes_down=_sum_upstream(gateways, "received"),
        float32_bytes_up=_FLOAT32_BYTES * parameters * participations,
        # With float32, every device would need the whole model before each round.
        float32_bytes_down=_FLOAT32_BYTES * parameters * len(devices) * len(versioned_rounds),
        seconds_per_round_median=seconds,
        overhead_seconds_per_round_median=overhead_seconds,
        device_rss_mb_max=max(memory_peaks, default=0.0),
        model_sha256=str(coordinator.get("model_sha256", "")),
        device_model_sha256=device_models,
        rejected=rejected,
        wire_by_round=[
            {"round": round_.round, round_.metric: round_.score, "up": round_.wire_up, "down": round_.wire_down}
            for round_ in versioned_rounds
        ],
        **run_attributes,
    )


def _training_times(devices: Mapping[str, Mapping[str, Any]]) -> list[tuple[int, int]]:
    """Return the start and end of each training that a device has completed."""
    times = []
    for status in devices.values():
        for row in status.get("rounds", []):
            if row.get("train_started") and row.get("train_ended"):
                times.append((int(row["train_started"]), int(row["train_ended"])))
    return times


def _sum_upstream(gateways: Mapping[str, Mapping[str, Any]], direction: str) -> int:
    total = 0
    for status in gateways.values():
        wire = status.get("wire_upstream", status.get("wire", {}))
        total += int(wire.get(direction, 0))
    return total


def _sum_traffic(statuses: Mapping[str, Mapping[str, Any]], direction: str) -> int:
    return sum(int(status.get("wire", {}).get(direction, 0)) for status in statuses.values())


def plot(report: Report, path: Path) -> None:
    """Plot the metric against the devices' traffic, compared with uncompressed float32 for the same rounds."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot
    from matplotlib.ticker import LogFormatter

    rows = [row for row in report.wire_by_round if row[report.metric] is not None]
    scores = [row[report.metric] for row in rows]
    measured_mb = [(row["up"] + row["down"]) / 1e6 for row in rows]
    per_round = (report.float32_bytes_up + report.float32_bytes_down) / 1e6 / max(1, report.rounds)
    float32_mb = [per_round * (number + 1) for number in range(len(rows))]
    figure, axes = pyplot.subplots(figsize=(7, 4.2), layout="constrained")
    axes.plot(measured_mb, scores, marker="o", markersize=3, color="#1f6f5c", label="FleetFed (measured)")
    axes.plot(float32_mb, scores, marker=".", color="#b0b0b0", label="float32 (calculated)")
    axes.set_xscale("log")
    axes.xaxis.set_major_formatter("{x:g}")
    axes.xaxis.set_minor_formatter(LogFormatter(labelOnlyBase=False, minor_thresholds=(1.5, 0.6)))
    axes.set_xlabel("total device traffic in both directions (MB)")
    axes.set_ylabel(f"{report.metric} on held-out examples")
    axes.set_title(f"{report.model}: {report.devices} devices, {report.gateways} gateways, {report.rounds} rounds")
    axes.grid(visible=True, alpha=0.3)
    axes.legend(loc="best", frameon=False)
    figure.savefig(path, dpi=130)
    pyplot.close(figure)
