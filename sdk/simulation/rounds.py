"""Run one simulated round: select devices, train them in workers, aggregate the sums and update the model."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from fleetfed.cloud_coordinator.coordinator.modes.select import with_masks
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.training.evaluate import Evaluator, validate
from fleetfed.cloud_coordinator.coordinator.training.limits import update_limits
from fleetfed.cloud_coordinator.coordinator.training.metrics import RunMetrics
from fleetfed.cloud_coordinator.coordinator.training.noise import EligibleFleet
from fleetfed.cloud_coordinator.coordinator.training.optimizers import Vector
from fleetfed.cloud_coordinator.coordinator.training.step import MeanRule, ring_of
from fleetfed.cloud_coordinator.coordinator.training.sums import RoundSum
from fleetfed.device.modes.plan import SignedPlan
from fleetfed.sdk.caller import DataNoteWarning, warn
from fleetfed.sdk.run import Run, make_row
from fleetfed.sdk.simulation import robust
from fleetfed.sdk.simulation.modes import bytes_up, gateways_add_noise, noisy_site_sums
from fleetfed.sdk.simulation.server import PlannedRound, SimulatedServer
from fleetfed.sdk.simulation.units import unit_notes
from fleetfed.sdk.simulation.worker import SITE_LABEL, RoundWork, SimulatedDevice, TaskResult, TrainerFactory, run_task
from fleetfed.shared.aggregate.accumulator import Ring, decode_words
from fleetfed.shared.aggregate.baseline import baseline_query
from fleetfed.shared.aggregate.lanes import Words
from fleetfed.shared.aggregate.meta import MetaSum
from fleetfed.shared.aggregate.quantize import Grid, mean_delta
from fleetfed.shared.control.aborts import format_counts
from fleetfed.shared.control.limits import Limit
from fleetfed.shared.errors import ConfigError, RejectReason
from fleetfed.shared.model.scoring.counts import Counts
from fleetfed.shared.model.scoring.detection_scores import Matches, measure_matches
from fleetfed.shared.training.rehearsal import measure_agreement
from fleetfed.shared.wire.envelope import digest
from fleetfed.shared.wire.messages import DeclineReason, Outcome, Robust
from fleetfed.shared.wire.metric import holdout_name
from fleetfed.shared.wire.selection import is_selected, site_fraction

Combine = Callable[[dict[str, tuple[int, Vector]]], Any]
"""Computes the fleet's delta, of shape (parameters,), from each device's (weight, delta) by device id."""
_MAX_DEVICE_SELECTION_ATTEMPTS = 100
_MAX_WARNED_DEVICES = 3

Pace = Callable[[str, int], float | None]
"""Returns a device's seconds per batch in a round, or None if the device is offline."""


@dataclass(slots=True, kw_only=True)
class SimulatedRounds:
    """The rounds of one simulation; `simulate` describes the attributes.

    Attributes:
        executors: the executors, by device id.
    """

    server: SimulatedServer
    config: RoundConfig
    devices: Sequence[SimulatedDevice]
    executors: Mapping[str, Executor]
    tasks: int
    seed: int
    evaluator: Evaluator | None
    trainer: TrainerFactory | None
    combine: Combine | None
    scaffold: bool
    pace: Pace | None
    _warned_about_notes: set[str] = field(default_factory=set)
    _magnitudes: dict[str, tuple[float, ...]] = field(default_factory=dict)
    _warned_about_units: set[str] = field(default_factory=set)

    @property
    def eligible(self) -> EligibleFleet:
        """The devices that have the selected labels."""
        labels = self.config.selection.labels.items()
        device_sites = [device.labels.get(SITE_LABEL, "") for device in self.devices if labels <= device.labels.items()]
        return EligibleFleet(devices=len(device_sites), sites=len(set(device_sites)))

    def run(self, planned: PlannedRound) -> dict[str, Any]:
        """Run a round, and return its history row."""
        start_time = time.perf_counter()
        signed = planned.signed
        only = planned.contributors
        config = self.config
        ring = ring_of(signed.plan, self.server.run.card)
        selected, missing = self._select_devices(signed, only)
        results = self._train(
            signed, selected, by_site=gateways_add_noise(ring) or config.aggregation.minimum_cohort > 1
        )
        self._warn_about_data(results)
        self._warn_about_units(results)
        reports: dict[str, Words] = {}
        matches: dict[str, list[Matches]] = {}
        for result in results:
            reports.update(result.reports)
            matches.update(result.matches)
        site_of = {device.id: device.labels.get(SITE_LABEL, "") for device in selected}
        # The contributors of a replayed round have passed the norm check already.
        if self._checks_norms and only is None:
            robust.drop_outliers(results, site_of, signed.plan, ring)
        if signed.plan.robust is not Robust.NONE:
            results = robust.by_site(results, site_of)
            rule = signed.plan.robust if self._checks_norms else Robust.NONE
            for site in results:
                robust.aggregate_site(site, rule, ring)
        for result in results:
            missing.update(result.declined.values())
        if only is None:
            results = self._without_small_sites(results, site_of, missing)
        seconds: dict[str, float] = {}
        for result in results:
            seconds.update(result.seconds)
        self.server.run = replace(self.server.run, times=tuple(seconds.values()))
        if missing[RejectReason.LATE]:
            longest_seconds = config.deadline
        else:
            longest_seconds = max(seconds.values(), default=0.0)
        row: dict[str, Any] = {
            "round": signed.plan.round,
            "missing": dict(missing),
            "bytes_up": bytes_up(results, config, ring),
            **self.server.privacy_cost,
            "fleet_seconds": longest_seconds if self.pace else None,
        }
        setting, required = max(config.minimum_contributors.items(), key=lambda entry: entry[1])
        if len(seconds) < required:
            reason = f"only {len(seconds)} of {required} required contributors ({setting})"
            if causes := format_counts(missing):
                reason += f"; {causes}"
            row |= {"outcome": Outcome.ABORTED.value, "reason": reason, "contributors": 0, "bytes_down": 0}
        else:
            counted = {name: words for name, words in reports.items() if name in seconds}
            row |= self._step(planned, ring, results, self._sum_meta_by_site(ring, counted))
            row["participants"] = tuple(sorted(seconds))
            if objects := self.server.run.card.objects:
                measurement = measure_matches(
                    [picture_matches for name in sorted(seconds) for picture_matches in matches.get(name, ())], objects
                )
                # The row keeps the F1 that the devices have reported, as in a real fleet.
                row = {holdout_name(name): value for name, value in measurement.values.items()} | row
        if self.scaffold:
            # Control variates travel as float32. Each training device receives the fleet's, and sends back its own.
            row["bytes_down"] += 4 * signed.plan.train.dimension * len(selected)
            row["bytes_up"] += 4 * signed.plan.train.dimension * len(seconds)
        return make_row({"participants": (), "limits": (), **row, "seconds": time.perf_counter() - start_time})

    def _without_small_sites(
        self, results: list[TaskResult], site_of: Mapping[str, str], missing: Counter[str]
    ) -> list[TaskResult]:
        """Drop sites below the minimum cohort, unless there is just one site. Count their devices in ``missing``."""
        sizes: Counter[str] = Counter()
        for result in results:
            sizes.update(site_of[name] for name in result.seconds)
        small_sites = {site for site, size in sizes.items() if size < self.config.aggregation.minimum_cohort}
        if not small_sites or len(sizes) == 1:
            return results
        missing[str(RejectReason.BELOW_MINIMUM)] += sum(sizes[site] for site in small_sites)
        remaining = []
        for result in results:
            if small_sites.isdisjoint(site_of[name] for name in result.seconds):
                remaining.append(result)
        return remaining

    @property
    def _checks_norms(self) -> bool:
        return self.config.aggregation.gateways_read_updates and self.combine is None

    def finish(self) -> Run:
        """Return the run with per-class validation metrics for its last version, which rounds may skip."""
        run = self.server.run
        last_validation = run.metrics.validation
        if self.evaluator is None or last_validation is None or last_validation.per_class:
            return run
        validation = replace(validate(self.evaluator, run.model, run.card), version=last_validation.version)
        return replace(run, metrics=replace(run.metrics, validation=validation, class_names=run.card.class_names))

    def _warn_about_data(self, results: Sequence[TaskResult]) -> None:
        """Warn about the data of the first few devices, once each. The others tend to have the same notes."""
        for device, note in sorted(item for result in results for item in result.notes.items()):
            if device not in self._warned_about_notes and len(self._warned_about_notes) < _MAX_WARNED_DEVICES:
                self._warned_about_notes.add(device)
                warn(f"data of {device}: {note}", DataNoteWarning)

    def _warn_about_units(self, results: Sequence[TaskResult]) -> None:
        for result in results:
            self._magnitudes |= result.magnitudes
        for device, note in sorted(unit_notes(self._magnitudes).items()):
            if device not in self._warned_about_units:
                self._warned_about_units.add(device)
                warn(f"data of {device}: {note}")

    def _invite(self, signed: SignedPlan) -> set[str]:
        """Return the devices that their sites invite. Like the coordinator, redraw if no device is selected."""
        plan = with_masks(signed.plan, self.config, seal_key=b"")
        selection_seed = signed.hash
        sites: defaultdict[str, dict[str, str]] = defaultdict(dict)
        for device in self.devices:
            if plan.eligibility.labels.items() <= device.labels.items():
                sites[device.labels.get(SITE_LABEL, "")][device.id] = device.id
        for _ in range(_MAX_DEVICE_SELECTION_ATTEMPTS):
            fractions = {
                site: site_fraction(plan, selection_seed, site, ready=site_devices, others={})
                for site, site_devices in sites.items()
            }
            # A site without matching devices uses the plan's fraction, so that their declines explain an empty round.
            fraction_of = defaultdict(lambda: plan.eligibility.fraction, fractions)
            if invited := {
                device.id
                for device in self.devices
                if is_selected(selection_seed, device.id, fraction_of[device.labels.get(SITE_LABEL, "")])
            }:
                return invited
            selection_seed = digest(selection_seed)
        return set()

    def _select_devices(
        self, signed: SignedPlan, only: Collection[str] | None
    ) -> tuple[list[SimulatedDevice], Counter[str]]:
        """Return the devices that train, and the number of invited devices that do not, by reason."""
        plan = signed.plan
        selected = list[SimulatedDevice]()
        missing = Counter[str]()
        invited = self._invite(signed) if only is None else only
        for device in self.devices:
            if device.id not in invited:
                continue
            pace = self.pace(device.id, plan.round) if self.pace else 0.0
            if pace is None:
                missing["silent"] += 1
            elif not pace >= 0:
                raise ConfigError(f"`pace` returned {pace} for {device.id}. It must return seconds per batch, or None")
            elif not plan.eligibility.labels.items() <= device.labels.items():
                missing[str(DeclineReason.LABELS)] += 1
            elif len(selected) >= plan.quorum.cohort_cap:
                missing["cohort_full"] += 1
            elif reason := self.server.debit(device.id, signed):
                missing[reason] += 1
            else:
                correction = (
                    self.server.run.variates.correction(device.id, plan.train.dimension) if self.scaffold else None
                )
                is_new = device.id not in self._magnitudes
                selected.append(replace(device, pace=pace, correction=correction, is_new=is_new))
        return selected, missing

    def _train(self, signed: SignedPlan, selected: list[SimulatedDevice], *, by_site: bool) -> list[TaskResult]:
        """Divide the devices among tasks, and wait for all of them. With ``by_site``, no task mixes sites."""
        run = self.server.run
        tasks = self.tasks
        work = RoundWork(
            plan=signed.plan,
            card=run.card,
            model=run.model,
            module=run.module,
            seed=self.seed,
            trainer=self.trainer,
            returns_bodies=self._checks_norms or self.combine is not None or signed.plan.robust is not Robust.NONE,
            # Collect no exact detection matches in a DP round, because the privacy accounting would not cover them.
            matches=self.evaluator is None and signed.plan.privacy is None,
        )
        device_groups: defaultdict[tuple[Executor, str], list[SimulatedDevice]] = defaultdict(list)
        for device in selected:
            device_groups[self.executors[device.id], device.labels.get(SITE_LABEL, "") if by_site else ""].append(
                device
            )
        futures = [
            executor.submit(run_task, work, devices[task_index::tasks])
            for (executor, _), devices in device_groups.items()
            for task_index in range(min(tasks, len(devices)))
        ]
        try:
            return [future.result() for future in futures]
        finally:
            for future in futures:
                future.cancel()

    def _sum_meta_by_site(self, ring: Ring, reports: Mapping[str, Words]) -> dict[str, MetaSum]:
        """Add up the devices' meta words by site."""
        sites: defaultdict[str, list[Words]] = defaultdict(list)
        for device in (candidate for candidate in self.devices if candidate.id in reports):
            sites[device.labels[SITE_LABEL]].append(reports[device.id])
        return {site: ring.meta.decode(np.sum(words, axis=0)) for site, words in sites.items()}

    def _step(
        self, planned: PlannedRound, ring: Ring, results: Sequence[TaskResult], sites: Mapping[str, MetaSum]
    ) -> dict[str, Any]:
        """Make and evaluate the next version; return its part of the row."""
        config = self.config
        signed = planned.signed
        summed = RoundSum(ring, capacity=signed.plan.quorum.cohort_cap, robust=signed.plan.robust)
        sums = {
            min(result.seconds): decode_words(result.words, ring, count=len(result.seconds))
            for result in results
            if result.seconds
        }
        site_of = {device.id: device.labels.get(SITE_LABEL, "") for device in self.devices}
        contributing_sites = {site_of[name] for result in results for name in result.seconds}
        if gateways_add_noise(ring):
            sums = noisy_site_sums(sums, site_of, ring)
        for name, partial in sums.items():
            summed.add(name, partial)
        rule: MeanRule | None = summed.robust_mean()
        if self.combine is not None:
            rule = _CustomMeanRule(
                self.combine, ring, {name: body for result in results for name, body in result.bodies.items()}
            )
        step = self.server.step(planned, summed.total(), rule, sites=len(contributing_sites))
        run = self.server.run
        metrics = RunMetrics(config, run.card)
        version = signed.plan.model_version
        validation = None
        if self.evaluator is not None:
            validation = validate(self.evaluator, run.model, run.card, count=bool(metrics.requested))
            validation = replace(validation, version=version + 1)
        self.server.run = run = replace(run, metrics=metrics.report(version, step.meta, sites, validation))
        if new_variates := {name: variate for result in results for name, variate in result.variates.items()}:
            self.server.run = replace(run, variates=run.variates.updated(new_variates, devices=len(self.devices)))
        held_out = _baselines(results, step.meta, metrics) | metrics.of_devices(step.meta)
        limits = [*step.limits, *update_limits(signed.plan.train, step.meta, config, run.card)]
        if any(RejectReason.OUTLIER in result.declined.values() for result in results):
            limits.append(Limit.OUTLIERS)
        return {
            "server_optimizer": step.state.name,
            "step_factor": planned.step_factor,
            "limits": tuple(limit.value for limit in limits),
            "outcome": Outcome.COMMITTED.value,
            "version": version + 1,
            "contributors": step.meta.count,
            "examples": step.meta.examples or None,
            "training_loss": step.meta.training_loss,
            "bytes_down": len(step.patched.patch) * len(self.devices),
            **measure_agreement(run.model, run.card),
            **metrics.row(held_out | (validation.values if validation else {})),
        }


def _baselines(results: Sequence[TaskResult], meta: MetaSum, metrics: RunMetrics) -> dict[str, float]:
    """Return the held-out metrics as if the devices had sent their counts. A DP round must not show them."""
    counts = [result.counts[name] for result in results for name in result.seconds if name in result.counts]
    query = baseline_query(metrics.card)
    if query is None or not counts or not meta.holdout_examples:
        return {}
    return metrics.of_devices(replace(meta, counts=Counts(query, np.sum(counts, axis=0), devices=len(counts))))


@dataclass(frozen=True, slots=True)
class _CustomMeanRule:
    combine: Combine
    ring: Ring
    bodies: Mapping[str, bytes]

    def mean(self, grid: Grid) -> Vector:
        updates = {}
        for name, body in sorted(self.bodies.items()):
            update = decode_words(body, self.ring, count=1)
            weight = update.meta().weight
            updates[name] = weight, mean_delta(update.values(), grid, weight=weight)
        return np.array(self.combine(updates), dtype=np.float64)
