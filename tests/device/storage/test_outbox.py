"""The outbox keeps an update for as long as the device may have to ask for its receipt."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from fleetfed.device.storage.outbox import MAX_KEPT_UPDATES
from fleetfed.device.storage.records import Answer, AnswerKind, AnswerOutcome
from fleetfed.device.storage.store import DeviceStore

MESSAGE = b"message"


@pytest.fixture
def store(tmp_path: Path) -> Iterator[DeviceStore]:
    with closing(DeviceStore(tmp_path)) as opened:
        yield opened


def answered(store: DeviceStore, round_: int, outcome: AnswerOutcome, kind: AnswerKind = AnswerKind.UPDATE) -> Answer:
    name = bytes([round_]) * 16
    answer = Answer(
        round=round_, plan=name * 2, kind=kind, message_id=name, header=name * 2, expires=1, size=len(MESSAGE)
    )
    store.store_answer(answer, MESSAGE, b"")
    store.save_outcome(replace(answer, outcome=outcome))
    return answer


@pytest.mark.parametrize("outcome", [AnswerOutcome.ACCEPTED, AnswerOutcome.REJECTED, AnswerOutcome.VOID])
def test_an_update_with_a_receipt_is_deleted(store: DeviceStore, outcome: AnswerOutcome) -> None:
    answered(store, 1, outcome)
    assert not list((store.directory / "answers").iterdir())


def test_of_many_updates_without_a_receipt_only_the_latest_are_kept(store: DeviceStore) -> None:
    updates = [answered(store, round_, AnswerOutcome.UNANSWERED) for round_ in range(1, 21)]
    assert [each for each in updates if store.has_message(each)] == updates[-MAX_KEPT_UPDATES:]
    assert len(list((store.directory / "answers").iterdir())) == MAX_KEPT_UPDATES


def test_an_update_without_a_receipt_outlasts_many_declines(store: DeviceStore) -> None:
    update = answered(store, 1, AnswerOutcome.UNANSWERED)
    for round_ in range(2, 22):
        answered(store, round_, AnswerOutcome.ACCEPTED, AnswerKind.DECLINE)
    assert store.message(update) == MESSAGE
