"""Covers what error feedback carries (`outbox.py`), whatever becomes of the updates, and whenever.

The invariant: what the counted updates said, and what is carried, add up to the counted deltas. Counted is what the
device knows to be, or has to believe: a receipt speaks for it, silence against it.
"""

from __future__ import annotations

import errno
import itertools
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.fragile_disk import FragileDisk, PowerCutError
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.device.outbox import KEPT
from fleetfed.device.store import DeviceStore
from fleetfed.device.stored_records import Answer, AnswerKind, AnswerOutcome
from fleetfed.shared.aggregate.quantize import Grid, quantize

GRID = Grid((40, 10), (1.0, 0.1), bits=3)
LEVELS = np.repeat(np.array(GRID.clips) / GRID.limit, GRID.sizes)
LAYOUT = b"l" * 32
MESSAGE = b"message"
NEWS: dict[str, dict[str, Any]] = {
    "receipt": {"outcome": AnswerOutcome.ACCEPTED},
    "rejected": {"outcome": AnswerOutcome.REJECTED, "reason": "late"},
    "silence": {"outcome": AnswerOutcome.UNANSWERED},
    "forgotten": {"outcome": AnswerOutcome.UNANSWERED, "reason": "expired"},
    "counted": {"outcome": AnswerOutcome.ACCEPTED, "version": 2},
    "not counted": {"outcome": AnswerOutcome.VOID, "reason": "outlier"},
    "too old": {"outcome": AnswerOutcome.ACCEPTED, "reason": "too_old"},
}
FOLLOWS = {
    AnswerOutcome.PENDING: ("receipt", "rejected", "silence"),
    AnswerOutcome.UNANSWERED: ("receipt", "rejected", "forgotten"),
    AnswerOutcome.ACCEPTED: ("counted", "not counted", "too old"),
}


class SmallDisk(FragileDisk):
    """May also have no room left for what is as large as a model."""

    full = False

    def write(self, path: Path, *parts: Any, mode: int = 0o600) -> None:
        if self.full and path.parent.name == "answers":
            path.write_bytes(b"torn")
            raise OSError(errno.ENOSPC, "No space left on device")
        super().write(path, *parts, mode=mode)


class Device:
    """Trains, hears news, dies and starts again; knows what it should carry."""

    def __init__(self, directory: Path, *, lossy: bool = False) -> None:
        self.directory = directory
        self.lossy = lossy
        self.updates: dict[int, Answer] = {}
        self.said: dict[int, Any] = {}
        self.deltas: dict[int, Any] = {}
        self.round = 0
        self.restart()

    def restart(self) -> None:
        self.disk = SmallDisk(lossy=self.lossy)
        self.store = DeviceStore(self.directory, disk=self.disk)

    def survive(self, action: Callable[[], None], trouble: int | None) -> None:
        """Do it; where power fails at the step ``trouble``, or the disk is full (-1), once more after a restart."""
        if trouble == -1:
            self.disk.full = True
        elif trouble is not None:
            self.disk.cut = self.disk.steps + trouble
        try:
            action()
        except (PowerCutError, OSError):
            self.store.close()
            self.restart()
            action()
        self.disk.full, self.disk.cut = False, -1

    def answer(self, kind: AnswerKind) -> Answer:
        name = self.round.to_bytes(2, "big")
        return Answer(
            round=self.round,
            plan=name * 16,
            kind=kind,
            message_id=name * 8,
            header=name * 16,
            expires=1000,
            size=len(MESSAGE),
        )

    def train(self, trouble: int | None = None) -> None:
        latest = self.updates.get(self.round)
        if latest is not None and latest.outcome is AnswerOutcome.PENDING:
            self.hear(latest, "silence")
        self.round += 1
        made = self.answer(AnswerKind.UPDATE)

        def act() -> None:
            if self.is_stored():
                return
            rng = np.random.default_rng(self.round)
            delta = rng.normal(0, 3, GRID.dimension) * LEVELS
            residual = self.store.residual(LAYOUT)
            before = np.zeros(GRID.dimension, dtype=np.float32) if residual is None else residual
            sent = quantize(delta, GRID, weight=1, rng=rng, residual=before)
            self.said[self.round], self.deltas[self.round] = sent.values * LEVELS, delta
            self.store.store_answer(made, MESSAGE, b"", lost=sent.lost, layout=LAYOUT)

        self.survive(act, trouble)
        self.updates[self.round] = made

    def decline(self, trouble: int | None = None) -> None:
        latest = self.updates.get(self.round)
        if latest is not None and latest.outcome is AnswerOutcome.PENDING:
            self.hear(latest, "silence")
        self.round += 1
        made = self.answer(AnswerKind.DECLINE)

        def act() -> None:
            if not self.is_stored():
                self.store.store_answer(made, MESSAGE, b"")

        self.survive(act, trouble)
        self.store.save_outcome(replace(made, outcome=AnswerOutcome.ACCEPTED))

    def is_stored(self) -> bool:
        latest = self.store.durable_state().answer
        return latest is not None and latest.round == self.round

    def hear(self, answer: Answer, news: str, trouble: int | None = None) -> None:
        after = replace(answer, **NEWS[news])
        self.survive(lambda: self.store.save_outcome(after), trouble)
        self.updates[answer.round] = after

    def check(self) -> None:
        counted = [round_ for round_, answer in self.updates.items() if answer.outcome is AnswerOutcome.ACCEPTED]
        wanted = sum((self.deltas[each] - self.said[each] for each in counted), np.zeros(GRID.dimension))
        carried = self.store.residual(LAYOUT)
        np.testing.assert_allclose(0 if carried is None else carried, wanted, atol=1e-5)

    def files(self) -> int:
        return len(list((self.directory / "answers").iterdir()))


@pytest.fixture(scope="module")
def directories(tmp_path_factory: pytest.TempPathFactory) -> Callable[[], Path]:
    base, numbers = tmp_path_factory.mktemp("devices"), itertools.count()
    return lambda: base / str(next(numbers))


TROUBLE = st.none() | st.integers(-1, 20)
STEPS = st.tuples(st.sampled_from(["train", "train", "hear", "hear", "hear", "decline", "restart"]), TROUBLE)


@given(st.lists(STEPS, max_size=40), st.data())
def test_what_counts_and_what_is_carried_add_up_whenever_news_come(
    directories: Callable[[], Path], steps: list[tuple[str, int | None]], data: st.DataObject
) -> None:
    device = Device(directories(), lossy=data.draw(st.booleans()))
    for step, trouble in steps:
        # Of older updates no news is promised to matter.
        open_ = [
            each
            for each in list(device.updates.values())[-KEPT:]
            if each.outcome is AnswerOutcome.PENDING or each.undecided
        ]
        if step == "train":
            device.train(trouble)
        elif step == "decline":
            device.decline(trouble)
        elif step == "restart":
            device.store.close()
            device.restart()
        elif open_:
            answer = data.draw(st.sampled_from(open_))
            device.hear(answer, data.draw(st.sampled_from(FOLLOWS[answer.outcome])), trouble)
        device.check()
    device.store.close()
    device.restart()
    device.check()
    assert device.files() <= KEPT + 1
    device.store.close()


@pytest.fixture
def device(tmp_path: Path) -> Any:
    device = Device(tmp_path)
    yield device
    device.store.close()


def test_without_news_the_oldest_updates_are_taken_for_what_they_seem(device: Device) -> None:
    for _ in range(20):
        device.train()
        device.hear(device.updates[device.round], "receipt" if device.round % 3 else "silence")
        device.check()
        assert device.files() <= KEPT + 1
    # Too late to matter, and no harm.
    for round_ in range(1, 21 - KEPT):
        device.store.save_outcome(replace(device.updates[round_], **NEWS["not counted"]))
        device.check()


@pytest.mark.parametrize("lossy", [False, True])
def test_power_may_fail_at_every_step_of_a_sum(directories: Callable[[], Path], lossy: bool) -> None:
    def add_up(cut: int | None) -> int:
        """Make a second sum of the first; return how many steps the disk took."""
        device = Device(directories(), lossy=lossy)
        device.train()
        device.hear(device.updates[1], "counted")
        device.train()
        before = device.disk.steps
        device.hear(device.updates[2], "counted", trouble=cut)
        steps = device.disk.steps - before
        device.check()
        assert device.files() == 1
        device.store.close()
        return steps

    steps = add_up(None)
    assert steps > 12
    for cut in range(steps):
        add_up(cut)


def test_declines_do_not_make_a_device_forget_what_it_carries(device: Device) -> None:
    for news in ("receipt", "counted", "silence", "receipt"):
        device.train()
        device.hear(device.updates[device.round], news)
    assert len(device.updates) == KEPT
    for _ in range(20):
        device.decline()
    device.check()
    device.hear(device.updates[1], "not counted")
    device.check()
    assert device.store.residual(LAYOUT) is not None


def test_a_full_disk_puts_the_sum_off_and_leaves_nothing_torn(device: Device, caplog: pytest.LogCaptureFixture) -> None:
    device.train()
    device.hear(device.updates[1], "counted", trouble=-1)
    assert "No space left" in caplog.text
    assert device.files() == 1
    device.check()
    device.train()
    device.hear(device.updates[2], "counted")
    device.check()
    assert device.files() == 1


def test_a_new_layout_begins_anew(device: Device) -> None:
    device.train()
    device.hear(device.updates[1], "counted")
    assert device.store.residual(b"x" * 32) is None
    device.round += 1
    made = device.answer(AnswerKind.UPDATE)
    device.store.store_answer(made, MESSAGE, b"", lost=np.ones(3, dtype=np.float32), layout=b"x" * 32)
    device.store.save_outcome(replace(made, **NEWS["counted"]))
    assert device.store.residual(LAYOUT) is None
    found = device.store.residual(b"x" * 32)
    assert found is not None
    assert found.tolist() == [1, 1, 1]


@pytest.mark.parametrize("damage", [lambda raw: raw[:-4] + b"oops", lambda raw: raw[:-4]], ids=["changed", "cut off"])
def test_corrupt_values_are_reported_and_left_out(
    device: Device, damage: Callable[[bytes], bytes], caplog: pytest.LogCaptureFixture
) -> None:
    device.train()
    device.hear(device.updates[1], "counted")
    path = next((device.directory / "answers").iterdir())
    path.write_bytes(damage(path.read_bytes()))
    assert device.store.residual(LAYOUT) is None
    assert "is corrupt" in caplog.text
    device.updates.clear()
    device.train()
    device.hear(device.updates[2], "counted")
    device.check()
