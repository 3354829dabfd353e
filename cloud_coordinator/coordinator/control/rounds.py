"""Execute the commands that start, stop and list rounds."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import numpy as np

from fleetfed.cloud_coordinator.coordinator.control import report
from fleetfed.cloud_coordinator.coordinator.control.status import StatusReporter
from fleetfed.cloud_coordinator.coordinator.engine.executor import InstructionExecutor
from fleetfed.cloud_coordinator.coordinator.machine import events
from fleetfed.cloud_coordinator.coordinator.machine.events import DesiredState
from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.privacy.budget import PrivacyBudget, PrivacyBudgetError
from fleetfed.cloud_coordinator.coordinator.round.planner import RoundPlanner
from fleetfed.cloud_coordinator.coordinator.settings.privacy import turns_privacy_off
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.history import history_row
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.cloud_coordinator.coordinator.storage.tables import STATISTICS_DOCUMENT, StatisticsSum
from fleetfed.cloud_coordinator.coordinator.training.versions import Versions
from fleetfed.cloud_coordinator.coordinator.training.votes import CANNOT_END_RUN_MESSAGE
from fleetfed.shared import config
from fleetfed.shared.control import aborts, commands
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.control.replies import (
    ContributorPage,
    EvaluationStarted,
    RoundPage,
    RoundSettings,
    RunStarted,
    RunSummary,
    StatisticsPage,
)
from fleetfed.shared.control.states import State
from fleetfed.shared.control.tables import Table, to_table
from fleetfed.shared.errors import AbortCause, ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.model.series import NOTHING_TO_TRAIN_MESSAGE
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.wire.messages import Plan

_MAX_DEVICE_IDS_PER_RESPONSE: Final = 1000
"""This many ids of maximum length fit into one response."""
_MAX_UINT64_VALUES_PER_RESPONSE: Final = 10_000
_STATES_BETWEEN_ROUNDS: Final = frozenset({State.NO_MODEL, State.IDLE, State.WAITING, State.PAUSED, State.FINISHED})


def check_no_round(machine: CoordinatorMachine, command_name: str, task: str = "") -> None:
    """Raise `CommandError` if a round is open. The message names the command, and ``task`` if given."""
    if machine.state not in _STATES_BETWEEN_ROUNDS:
        in_task, option = (f" in the task {task}", f" --task {task}") if task else ("", "")
        raise CommandError(
            "round_open",
            f"`{command_name}` cannot run while a round is open{in_task}. "
            f"Run `fleetfed round pause{option}` and wait for the round to end, or run `fleetfed round abort{option}`.",
        )


@dataclass(kw_only=True)
class RoundCommands:
    """The ``round.*`` commands. A method that changes something returns the function that applies the change.

    Attributes:
        defaults: The configured settings of rounds.
        policy: Returns the active policy. The defaults are tightened to meet it, but a command's overrides are not.
    """

    defaults: RoundConfig
    policy: Callable[[], Policy]
    machine: CoordinatorMachine
    store: CoordinatorStore
    versions: Versions
    planner: RoundPlanner
    status: StatusReporter
    clock: Callable[[], int]
    executor: InstructionExecutor

    async def start(self, command: commands.StartRounds) -> Callable[[], RunStarted]:
        """Start rounds."""
        self._check_model_learns()
        check_no_round(self.machine, "round start")
        settings = self._settings(command.settings)
        turns_off = turns_privacy_off(command.settings)
        plan = await self._check_plan(settings, turns_off=turns_off)
        # A round may have opened during the check.
        check_no_round(self.machine, "round start")
        warnings = self._stopping_criteria_warnings(settings)
        warnings += self.planner.fleet_size_warnings(settings, self.clock())
        warnings += self._privacy_warnings(settings, plan)

        def apply() -> RunStarted:
            if turns_off:
                self.planner.modes.budget.turn_off()
            return RunStarted(**vars(self._apply(events.StartRequested(settings))), warnings=warnings)

        return apply

    def _privacy_warnings(self, settings: RoundConfig, plan: Plan | None) -> tuple[str, ...]:
        """Warn if no epsilon will cover the whole model, and state when a schedule will exhaust its privacy budget."""
        budget = self.planner.modes.budget
        coverage = budget.account().coverage
        warnings = []
        if settings.privacy is None and coverage.requires_noise:
            warnings.append("differential privacy is now off, so no epsilon will cover the model as a whole")
        if settings.privacy is not None and coverage.noisy_rounds < self.machine.last_round:
            warnings.append("earlier rounds had no differential privacy, so no epsilon will cover the model as a whole")
        if end_of_budget := budget.schedule_warning(settings, plan):
            warnings.append(end_of_budget)
        return tuple(warnings)

    def _stopping_criteria_warnings(self, settings: RoundConfig) -> tuple[str, ...]:
        """Return a warning if a run's target or early stopping cannot take effect in the current fleet."""
        if not (settings.target or settings.early_stopping) or self.versions.evaluator is not None:
            return ()
        if settings.privacy is not None and not (settings.monitor or settings.metrics):
            return (
                "the target and early stopping cannot end this run, because devices report no scores in DP rounds. "
                "Choose a metric with --monitor, or configure a [validation] set",
            )
        # Each direct gateway sends one sum. In a DP round, all sums together count as one.
        sums = len(self.machine.fleet.gateways | self.machine.fleet.sleeping) if settings.privacy is None else 1
        return (CANNOT_END_RUN_MESSAGE,) if max(sums, 1) < settings.aggregation.minimum_sums else ()

    async def check(self, command: commands.CheckSettings) -> RoundSettings:
        """Return the effective settings, or reject them if the policy forbids them. They need not fit the model."""
        settings = self._settings(command.settings)
        try:
            with contextlib.suppress(ConfigError):
                # No run starts here, so skip the check against turning DP off. Its error would hide a policy violation.
                await self._check_plan(settings, turns_off=True)
        except CommandError as error:
            if error.label == RejectReason.BELOW_POLICY:
                raise
        return RoundSettings(settings=to_table(settings))

    async def evaluate(self, command: commands.Evaluate) -> Callable[[], EvaluationStarted]:
        """Make the next round an evaluation round."""
        if not self.versions.recent:
            raise CommandError("no_such_version", "there is no model to evaluate. Run `fleetfed model publish` first.")
        self._check_model_learns()
        event = events.MeasurementRequested(
            fraction=command.fraction, labels=command.labels, subject=events.LatestVersion(metrics=command.metrics)
        )
        return await self._request(event)

    async def query(self, command: commands.QueryStatistics) -> Callable[[], EvaluationStarted]:
        """Let the next round answer a query about the devices' data."""
        event = events.MeasurementRequested(labels=command.labels, subject=command.query)
        return await self._request(event)

    def statistics(self, command: commands.GetStatistics) -> StatisticsPage:
        """Return a part of the result of the latest statistics round."""
        stored = self.store.decoded_document(STATISTICS_DOCUMENT, StatisticsSum, description="statistics")
        if stored is None or stored.round != command.round:
            raise CommandError("no_such_round", f"round {command.round} is not the latest statistics round. Ask again.")
        words = np.frombuffer(stored.words, dtype="<u8")
        return StatisticsPage(
            words=tuple(words[command.skip :][:_MAX_UINT64_VALUES_PER_RESPONSE].tolist()), total=len(words)
        )

    async def _request(self, event: events.MeasurementRequested) -> Callable[[], EvaluationStarted]:
        machine = self.machine
        await self._check_plan(event.apply(machine.run.config.raised_to(self.policy())), event)
        if machine.run.measurement:
            raise CommandError(
                "round_open", "an evaluation is in progress. Wait for it to finish, or run `fleetfed round abort`."
            )

        def apply() -> EvaluationStarted:
            number = machine.last_round + 1
            return EvaluationStarted(**vars(self._apply(event)), evaluation_round=number)

        return apply

    def pause(self) -> Callable[[], RunSummary]:
        """Stop opening rounds."""
        self._check_model_learns()
        if self.machine.run.desired_state is not DesiredState.ROUNDS:
            raise CommandError("not_running", "no rounds are running. Start them with `fleetfed round start`.")
        return lambda: self._apply(events.PauseRequested())

    async def resume(self) -> Callable[[], RunSummary]:
        """Continue paused rounds."""
        self._check_model_learns()
        self._check_paused()
        await self._check_plan(self.machine.run.config.raised_to(self.policy()))
        # The rounds may have been resumed during the check.
        self._check_paused()
        return lambda: self._apply(events.ResumeRequested())

    def abort(self, command: commands.AbortRound) -> Callable[[], RunSummary]:
        """End the open round without a version, or cancel an evaluation."""
        state = self.machine.state
        if state is State.STEPPING:
            raise CommandError(
                "too_late", "the round is already closed. To undo its result, run `fleetfed model rollback`."
            )
        if state is not State.COLLECTING and not self.machine.run.measurement:
            raise CommandError("no_round", f"no round is open (the coordinator's state is {state})")
        return lambda: self._apply(events.AbortRequested(AbortCause.OPERATOR, command.reason))

    def page(self, command: commands.ListRounds) -> RoundPage:
        """Return finished rounds, latest first."""
        below = command.below or None
        open_round = self.machine.round
        if open_round is not None:
            below = min(below or open_round.number, open_round.number)
        records = self.store.rounds(limit=min(command.limit, report.MAX_PAGE_ROWS), below=below)
        return RoundPage(rounds=tuple(map(history_row, records)))

    def contributors(self, command: commands.ListContributors) -> ContributorPage:
        """Return the devices whose updates count in a round."""
        number = command.round
        record = self.store.round(command.round)
        if record is None or not record.plan or not record.version:
            raise CommandError(
                "no_such_round", f"round {number} produced no version, or is no longer kept (see storage.keep_rounds)"
            )
        devices = sorted(member.device for exchange in self.store.exchanges(number) for member in exchange.contributors)
        return ContributorPage(
            devices=tuple(devices[command.skip : command.skip + _MAX_DEVICE_IDS_PER_RESPONSE]), total=len(devices)
        )

    def _settings(self, overrides: Table) -> RoundConfig:
        """Return the configured settings with an operator's overrides."""
        deadline = overrides.get("deadline")
        if isinstance(deadline, int | float) and deadline >= self.defaults.expires:
            # The configured expiry would not be later than the new deadline, so use the default expiry.
            overrides = {"expires": 0.0, **overrides}
        if turns_privacy_off(overrides):
            overrides = overrides | {"privacy": None}
        table = config.merge(RoundConfig, to_table(self.defaults.raised_to(self.policy())), overrides)
        return config.build(RoundConfig, table, where="round start")

    async def _check_plan(
        self, settings: RoundConfig, request: events.MeasurementRequested | None = None, *, turns_off: bool = False
    ) -> Plan | None:
        """Return the next plan with these settings, or None if there is no model to train yet."""
        await PrivacyBudget.prepare(settings)
        try:
            self.planner.check_privacy_is_kept(settings, turns_off=turns_off)
            if not self.versions.recent and not request:
                return None
            return self.planner.draft(settings, request, number=self.machine.last_round + 1, now=self.clock()).plan
        except RemoteProtocolError as error:
            # Every device would decline such a plan, so the operator gets the error instead.
            raise CommandError(error.reason.value, aborts.explain_plan_failure(error)) from error
        except PrivacyBudgetError as error:
            raise CommandError("privacy_budget", str(error)) from error

    def _check_model_learns(self) -> None:
        if self.versions.has_nothing_to_train:
            raise CommandError("nothing_to_train", NOTHING_TO_TRAIN_MESSAGE)

    def _check_paused(self) -> None:
        machine = self.machine
        if machine.run.desired_state is not DesiredState.PAUSE:
            raise CommandError("not_paused", "rounds are not paused. To start a new run, use `fleetfed round start`.")
        if machine.state is State.PAUSED and not machine.has_rounds_left:
            raise CommandError("all_made", "this run has no rounds left. Start a new run with `fleetfed round start`.")

    def _apply(self, event: events.Event) -> RunSummary:
        self.executor.handle(event)
        return self.status.summary()
