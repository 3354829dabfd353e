"""Pass events to the state machine, and execute its instructions.

One event is one database transaction. The machine handles the event, its instructions are executed, and the events that
follow are handled too. Packets are sent once all of this is durable. An error in between, such as a full disk, ends the
process. A restart continues from the last transaction.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, assert_never

from fleetfed.cloud_coordinator.coordinator import events
from fleetfed.cloud_coordinator.coordinator.active_round import ActiveRound
from fleetfed.cloud_coordinator.coordinator.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.gateway_replies import Responder
from fleetfed.cloud_coordinator.coordinator.outbox import Outbox
from fleetfed.cloud_coordinator.coordinator.retained import Publisher
from fleetfed.cloud_coordinator.coordinator.rounds import Rounds
from fleetfed.cloud_coordinator.coordinator.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.status import StatusPublisher
from fleetfed.cloud_coordinator.coordinator.storage.store import RUN, CoordinatorStore
from fleetfed.cloud_coordinator.coordinator.storage.tables import ExchangeRecord
from fleetfed.shared.wire import codec


@dataclass(kw_only=True, eq=False)
class InstructionExecutor:
    """The only caller of the state machine.

    Attributes:
        failed: Receives the exception of a step or a message that fails in its own task. It is None before `start`.
    """

    machine: CoordinatorMachine
    rounds: Rounds
    active: ActiveRound
    fleet: KnownFleet
    store: CoordinatorStore
    outbox: Outbox
    publisher: Publisher
    responder: Responder
    status: StatusPublisher
    clock: Callable[[], int]
    wake: Callable[[], None]
    failed: asyncio.Future[None] | None = field(default=None, init=False)
    _tasks: set[asyncio.Task[None]] = field(default_factory=set, init=False)

    def start(self) -> None:
        """Let the machine continue from its restored state. Call this once, on the event loop."""
        self.failed = asyncio.get_running_loop().create_future()
        self.handle(events.Started())

    def handle(self, event: events.Event) -> None:
        """Handle an event, and those that follow from it, in one transaction, and send the resulting packets after it.

        Raises:
            StorageError: The database cannot be written; the coordinator must be restarted.
        """
        now = self.clock()
        with self.outbox.transaction():
            queue = deque([event])
            while queue:
                for instruction in self.machine.handle(queue.popleft(), now):
                    queue.extend(self._perform(instruction, now))
        self.wake()

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run work that handles its own events in a task, which `idle` waits for."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Exception) and self.failed is not None and not self.failed.done():
            self.failed.set_exception(error)

    async def idle(self) -> None:
        """Wait until no step or message is being computed. Interrupted work would be repeated after a restart."""
        while self._tasks:
            await asyncio.wait(self._tasks)

    def _perform(self, instruction: events.Instruction, now: int) -> list[events.Event]:
        """Execute one instruction, and return the resulting events."""
        match instruction:
            case events.OpenRound():
                return [self.rounds.open(instruction, now)]
            case events.PublishPlan():
                self.publisher.plan()
            case events.PublishEnd():
                self.publisher.end()
            case events.StoreCommit():
                if self.machine.run.config.minimum_owners > 1:
                    self.fleet.owners |= {member.device: member.owner for member in instruction.proposal.members}
                return [self.rounds.commit(instruction, now)]
            case events.SendCommit(gateway):
                self.responder.resend_commit(self._exchange(gateway))
            case events.StorePartialSum(reveal):
                self.rounds.add_partial_sum(reveal, now)
            case events.SendRevealReceipt(gateway):
                self.responder.resend_receipt(self._exchange(gateway))
            case events.SendRejection():
                self.responder.reject(instruction.message, instruction.reason, instruction.detail)
            case events.StartStep(number):
                self.spawn(self._take_step(number))
            case events.StoreAbort(number, reason):
                return self.rounds.abort(number, reason, now)
            case events.PublishModel():
                self.publisher.model()
            case events.StoreRun():
                self.store.put_document(RUN, codec.encode(self.machine.run))
            case events.PublishStatus():
                self.status.due = now
            case _:
                assert_never(instruction)
        return []

    async def _take_step(self, number: int) -> None:
        # The task starts only after the current transaction ends, so a restart finds all sums of a version.
        if self.outbox.broken:
            return
        async with self.rounds.step(number) as ended:
            for event in ended:
                self.handle(event)

    def _exchange(self, gateway: str) -> ExchangeRecord:
        assert self.active.updates is not None
        record = self.store.exchange(self.active.updates.plan.round, gateway)
        assert record is not None
        return record
