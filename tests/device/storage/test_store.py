"""The device's store, with a power cut at every single step of every operation."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.fragile_disk import FragileDisk, PowerCutError

from fleetfed.device.storage.ledger import PrivacySpending
from fleetfed.device.storage.outbox import MAX_KEPT_UPDATES
from fleetfed.device.storage.records import Answer, AnswerKind, AnswerOutcome, HeldModel
from fleetfed.device.storage.store import DeviceStore
from fleetfed.models import zoo
from fleetfed.shared.errors import (
    ConfigError,
    LocalProtocolError,
    RejectReason,
    RemoteProtocolError,
    UnreadableStateError,
)
from fleetfed.shared.model.table import read_weights, write_weights
from fleetfed.shared.patch.delta import make_patch
from fleetfed.shared.patch.file_patch import make_file_patch
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.wire import blobs
from fleetfed.shared.wire.blobs import Publishable
from fleetfed.shared.wire.messages import BlobRef, Manifest, PatchRef

publishable = functools.cache(blobs.make_publishable)
MODEL = zoo.load("digits", seed=1)
CARD = publishable(MODEL.card.encode())
DIMENSION = MODEL.card.parameters


def answer(round_: int = 1, kind: AnswerKind = AnswerKind.UPDATE, **changes: Any) -> Answer:
    whole = {
        "round": round_,
        "plan": bytes([round_]) * 32,
        "kind": kind,
        "message_id": bytes([round_]) * 16,
        "header": bytes([round_, 1] * 16),
        "expires": 1000,
        "size": len(HEADER) + len(body(round_)),
    }
    return Answer(**{**whole, **changes})


HEADER = b"header" * 50


def body(round_: int) -> bytes:
    return bytes([round_]) * 5000


def put(store: DeviceStore, round_: int) -> Answer:
    made = answer(round_)
    store.store_answer(made, HEADER, body(round_))
    return made


def settle(store: DeviceStore, made: Answer, outcome: AnswerOutcome) -> None:
    store.save_outcome(dataclasses.replace(made, outcome=outcome))


def fetched(store: DeviceStore, blob: Publishable) -> BlobRef:
    for index in range(len(blob.ref.parts) // 16):
        store.downloads.write_chunk(blob.ref, index * blob.ref.chunk, blob.chunk(index))
    return blob.ref


def manifest(version: int, file: bytes, *patches: PatchRef) -> Manifest:
    sha256 = hashlib.sha256(file).digest()
    return Manifest(
        version=version,
        parent=version - 1,
        name="digits",
        sha256=sha256,
        size=len(file),
        card=CARD.ref,
        full=publishable(file).ref,
        full_version=version,
        full_sha256=sha256,
        patches=patches,
    )


@functools.cache
def version_two() -> tuple[bytes, PatchRef, Publishable]:
    made = make_patch(MODEL.data, np.full(DIMENSION, 0.01), MODEL.card.table)
    blob = publishable(made.patch)
    reference = PatchRef(
        base_version=1,
        base_sha256=hashlib.sha256(MODEL.data).digest(),
        target_version=2,
        target_sha256=made.target_sha256,
        blob=blob.ref,
    )
    return made.file, reference, blob


def with_version_one(store: DeviceStore) -> HeldModel:
    store.install_card(fetched(store, CARD), Policy())
    fetched(store, publishable(MODEL.data))
    return store.install(manifest(1, MODEL.data), policy=Policy())


# --- Models -----------------------------------------------------------------------------------------------------------


def test_installed_and_patched_models_persist_across_restarts(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    one = with_version_one(store)
    file, reference, blob = version_two()
    fetched(store, blob)
    two = store.install(manifest(2, file, reference), base=one, patches=(reference,), policy=Policy())
    assert store.model_path(two).read_bytes() == file
    assert store.model_path(one).read_bytes() == MODEL.data
    store.close()
    again = DeviceStore(tmp_path)
    assert again.models == (two, one)
    assert again.card(two) == MODEL.card
    again.close()


def test_only_the_current_and_previous_model_versions_are_kept(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    one = with_version_one(store)
    for version in (2, 3):
        file = zoo.load("digits", seed=10 + version).data
        fetched(store, publishable(file))
        store.install(manifest(version, file), policy=Policy())
    assert not store.model_path(one).exists()
    assert len(list((tmp_path / "models").iterdir())) == 2
    store.close()


@pytest.mark.parametrize("how", ["missing", "other", "truncated"])
def test_file_that_does_not_match_the_manifest_is_not_installed(tmp_path: Path, how: str) -> None:
    store = DeviceStore(tmp_path)
    one = with_version_one(store)
    file = MODEL.data[:-1] + b"z"
    blob = publishable(file)
    fetched(store, blob)
    wanted = manifest(2, file)
    part = tmp_path / "parts" / blob.ref.digest.hex()
    if how == "missing":
        part.unlink()
    elif how == "truncated":
        part.write_bytes(part.read_bytes()[:-1])
    else:
        wanted = dataclasses.replace(wanted, full_sha256=b"x" * 32)
    with pytest.raises(RemoteProtocolError) as caught:
        store.install(wanted, policy=Policy())
    assert caught.value.reason is RejectReason.BODY_MISMATCH
    assert store.models == (one,)
    store.close()


def test_patch_for_another_base_model_is_rejected(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    one = with_version_one(store)
    other = zoo.load("digits", seed=2)
    made = make_patch(other.data, np.full(DIMENSION, 0.01), other.card.table)
    blob = publishable(made.patch)
    fetched(store, blob)
    reference = dataclasses.replace(version_two()[1], blob=blob.ref, target_sha256=made.target_sha256)
    with pytest.raises(RemoteProtocolError) as caught:
        store.install(manifest(2, made.file, reference), base=one, patches=(reference,), policy=Policy())
    assert caught.value.reason is RejectReason.WRONG_MODEL
    assert store.models == (one,)
    store.close()


@pytest.mark.parametrize("offset", [8, MODEL.card.tensors[0].offset + 2], ids=["graph", "weight"])
def test_patch_of_a_corrupt_base_file_is_not_installed(tmp_path: Path, offset: int) -> None:
    store = DeviceStore(tmp_path)
    one = with_version_one(store)
    corrupt = bytearray(MODEL.data)
    corrupt[offset] ^= 1
    store.model_path(one).write_bytes(corrupt)
    file, reference, blob = version_two()
    fetched(store, blob)
    with pytest.raises(RemoteProtocolError) as caught:
        store.install(manifest(2, file, reference), base=one, patches=(reference,), policy=Policy())
    assert caught.value.reason is RejectReason.BODY_MISMATCH
    assert store.models == (one,)
    store.close()


def test_file_patch_that_changes_the_graph_is_rejected_without_a_step_limit(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    one = with_version_one(store)
    file = b"other" + MODEL.data[5:]
    blob = fetched(store, publishable(make_file_patch(MODEL.data, file)))
    reference = dataclasses.replace(version_two()[1], blob=blob, target_sha256=hashlib.sha256(file).digest())
    with pytest.raises(RemoteProtocolError) as caught:
        store.install(manifest(2, file, reference), base=one, patches=(reference,), policy=Policy(largest_step=0))
    assert caught.value.reason is RejectReason.WRONG_MODEL
    store.close()


def test_file_that_does_not_match_the_model_card_is_rejected(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    store.install_card(fetched(store, CARD), Policy())
    file = b"not a model" * 100
    fetched(store, publishable(file))
    with pytest.raises(RemoteProtocolError) as caught:
        store.install(manifest(1, file), policy=Policy())
    assert caught.value.reason is RejectReason.WRONG_MODEL
    store.close()


def test_oversized_or_malformed_model_card_is_rejected(tmp_path: Path) -> None:
    slot = MODEL.card.tensors[0]
    oversized = dataclasses.replace(MODEL.card, tensors=(dataclasses.replace(slot, shape=(1 << 26, 64)),))
    store = DeviceStore(tmp_path)
    for raw in (oversized.encode(), b"\xff" * 100):
        ref = fetched(store, publishable(raw))
        with pytest.raises(RemoteProtocolError):
            store.install_card(ref, Policy())
        assert not store.has_card(ref.digest)
    store.close()


def test_corrupt_model_is_dropped_but_the_version_floor_is_kept(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    one = with_version_one(store)
    store.raise_floor(9)
    store.close()
    path = store.model_path(one)
    path.write_bytes(path.read_bytes()[:-1] + b"!")
    again = DeviceStore(tmp_path)
    assert again.models == ()
    assert again.floor == 9
    again.close()


def step_of(file: bytes, base: int, by: float) -> tuple[bytes, PatchRef, Publishable]:
    """The next version, all of whose weights moved by so much."""
    made = make_patch(file, np.full(DIMENSION, by), MODEL.card.table, bits=8)
    blob = publishable(made.patch)
    reference = PatchRef(
        base_version=base,
        base_sha256=hashlib.sha256(file).digest(),
        target_version=base + 1,
        target_sha256=made.target_sha256,
        blob=blob.ref,
    )
    return made.file, reference, blob


def rejects_step(store: DeviceStore, install: Callable[[], object]) -> None:
    """A rejection that changes nothing on disk."""
    before = {path: path.read_bytes() for path in store.directory.rglob("*") if path.is_file()}
    with pytest.raises(RemoteProtocolError) as rejected:
        install()
    assert rejected.value.reason is RejectReason.LARGE_STEP
    assert {path: path.read_bytes() for path in store.directory.rglob("*") if path.is_file()} == before


def test_version_exceeding_largest_step_is_rejected_as_patch_and_as_file(tmp_path: Path) -> None:
    """A stolen coordinator key publishes trap weights, as a patch and as a whole file."""
    store = DeviceStore(tmp_path)
    one = with_version_one(store)
    file, patch, blob = step_of(MODEL.data, 1, 0.5)
    fetched(store, blob)
    fetched(store, publishable(file))
    policy = Policy(largest_step=0.4)
    rejects_step(store, lambda: store.install(manifest(2, file, patch), base=one, patches=(patch,), policy=policy))
    rejects_step(store, lambda: store.install(manifest(2, file), policy=policy))
    assert store.models == (one,)
    # Within the bound, and where the owners vouch for the very file, it is taken.
    assert store.install(manifest(2, file), policy=Policy(largest_step=0.6)).version == 2
    store.close()


def test_policy_listed_model_bypasses_the_step_limit_but_its_successor_does_not(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    one = with_version_one(store)
    file, patch, blob = step_of(MODEL.data, 1, 0.5)
    after, second, second_blob = step_of(file, 2, 0.5)
    for each in (blob, second_blob):
        fetched(store, each)
    policy = Policy(largest_step=0.4, models=(hashlib.sha256(file).digest(),))
    rejects_step(
        store,
        lambda: store.install(manifest(3, after, patch, second), base=one, patches=(patch, second), policy=policy),
    )
    assert store.install(manifest(2, file, patch), base=one, patches=(patch,), policy=policy).version == 2
    store.close()


def test_large_step_that_claims_to_end_at_a_known_file_is_rejected(tmp_path: Path) -> None:
    """A step to a known file is exempt from the limit, so a stolen key could hide trap weights in a chain."""
    store = DeviceStore(tmp_path)
    one = with_version_one(store)
    two, first, first_blob = step_of(MODEL.data, 1, 5.0)
    three, second, second_blob = step_of(two, 2, 0.001)
    for each in (first_blob, second_blob):
        fetched(store, each)
    chain = dataclasses.replace(first, target_sha256=one.sha256), dataclasses.replace(second, base_sha256=one.sha256)
    with pytest.raises(RemoteProtocolError) as caught:
        store.install(manifest(3, three, *chain), base=one, patches=chain, policy=Policy(largest_step=0.4))
    assert caught.value.reason is RejectReason.BODY_MISMATCH
    assert store.models == (one,)
    store.close()


def test_step_limit_applies_per_patch_or_to_the_net_change_of_a_full_file(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    one = with_version_one(store)
    two, first, first_blob = step_of(MODEL.data, 1, 0.5)
    three, second, second_blob = step_of(two, 2, -0.3)
    for each in (first_blob, second_blob, publishable(three)):
        fetched(store, each)
    policy = Policy(largest_step=0.4)
    # By the chain it sees which version went too far; of the whole file it can only say that three is near one.
    wanted = manifest(3, three, first, second)
    rejects_step(store, lambda: store.install(wanted, base=one, patches=(first, second), policy=policy))
    assert store.install(manifest(3, three), policy=policy).version == 3
    store.close()


def test_inflated_version_number_does_not_bypass_the_step_limit(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    with_version_one(store)
    far = bytearray(MODEL.data)
    write_weights(far, MODEL.card.table, read_weights(far, MODEL.card.table) + np.float32(100))
    fetched(store, publishable(bytes(far)))
    rejects_step(store, lambda: store.install(manifest(2**50, bytes(far)), policy=Policy(largest_step=0.3)))
    store.close()


def test_a_device_keeps_its_first_architecture_until_the_owners_allow_another(tmp_path: Path) -> None:
    store, other = DeviceStore(tmp_path), zoo.load("wrist")
    with_version_one(store)
    card, _ = (fetched(store, publishable(each)) for each in (other.card.encode(), other.data))
    offered = dataclasses.replace(manifest(2, other.data), card=card)
    # A card on disk could be given to applications with a file that is held already.
    rejects_step(store, lambda: store.install_card(card, Policy()))
    store.install_card(card, Policy(cards=(card.digest,)))
    rejects_step(store, lambda: store.install(offered, policy=Policy()))
    # The device may have slept through the version that `models` names, so the card alone counts.
    assert store.install(offered, policy=Policy(cards=(card.digest,))).card == card.digest
    store.close()


@pytest.mark.parametrize(("base", "target"), [(0, 2), (1, 9)])
def test_a_patch_cannot_claim_more_versions_than_its_manifest_advances(tmp_path: Path, base: int, target: int) -> None:
    store = DeviceStore(tmp_path)
    one = with_version_one(store)
    file, patch, blob = step_of(MODEL.data, 1, 0.45)
    fetched(store, blob)
    patch = dataclasses.replace(patch, base_version=base, target_version=target)
    rejects_step(store, lambda: store.install(manifest(2, file, patch), base=one, patches=(patch,), policy=Policy()))
    store.close()


def test_rollback_to_the_previous_file_is_exempt_from_the_step_limit(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    one = with_version_one(store)
    file, patch, blob = step_of(MODEL.data, 1, 0.5)
    fetched(store, blob)
    store.install(manifest(2, file, patch), base=one, patches=(patch,), policy=Policy(largest_step=1.0))
    again = store.install(manifest(3, MODEL.data), base=one, patches=(), policy=Policy(largest_step=1e-6))
    assert (again.version, again.sha256) == (3, one.sha256)
    store.close()


# --- Answers ----------------------------------------------------------------------------------------------------------


def test_stored_answer_is_byte_identical_after_a_restart(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    made = put(store, 1)
    store.close()
    again = DeviceStore(tmp_path)
    assert again.durable_state().answer == made
    assert again.message(made) == HEADER + body(1)
    again.close()


def test_store_rejects_an_answer_for_an_answered_or_earlier_round(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    made = put(store, 2)
    for round_ in (2, 1):
        with pytest.raises(LocalProtocolError):
            put(store, round_)
    settle(store, made, AnswerOutcome.REJECTED)
    put(store, 3)
    store.close()
    again = DeviceStore(tmp_path)
    for round_ in (1, 2, 3):
        with pytest.raises(LocalProtocolError):
            put(again, round_)
    again.close()


def test_number_of_stored_answer_files_is_bounded(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    for round_ in range(1, 30):
        settle(store, put(store, round_), AnswerOutcome.ACCEPTED if round_ % 2 else AnswerOutcome.REJECTED)
    assert len(list((tmp_path / "answers").iterdir())) <= MAX_KEPT_UPDATES + 1
    store.close()
    DeviceStore(tmp_path).close()


# --- Damage and neighbors --------------------------------------------------------------------------------------------


def test_locked_store_cannot_be_opened_a_second_time(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    with pytest.raises(ConfigError, match="another process"):
        DeviceStore(tmp_path)
    store.close()
    DeviceStore(tmp_path).close()


@pytest.mark.parametrize("name", ["record", "answer"])
def test_repeated_answer_is_debited_again_once_a_corrupt_state_file_is_gone(
    tmp_path: Path, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    store = DeviceStore(tmp_path)
    store.raise_floor(3)
    spent = PrivacySpending(participations=2, rounds={"": 1}, last_plan=bytes(32))
    store.debit("fleet", spent)
    put(store, 1)
    store.close()
    path = tmp_path / "record" if name == "record" else next((tmp_path / "answers").glob("*.bin"))
    for copy in path.parent.glob(f"{path.name}*"):
        raw = bytearray(copy.read_bytes())
        raw[20] ^= 1
        copy.write_bytes(raw)
    if name == "record":
        with pytest.raises(UnreadableStateError, match=r"version floor .* Delete it and record\.copy") as caught:
            DeviceStore(tmp_path)
        for copy in caught.value.paths:
            copy.unlink()
    store = DeviceStore(tmp_path)
    store.close()
    assert (f"{path} is corrupt" in caplog.text) == (name == "answer")
    assert (store.floor, store.durable_state().answer is None) == ((0, False) if name == "record" else (3, True))
    assert store.spending("fleet") == PrivacySpending(participations=2, rounds={"": 1})


# --- Power cuts -------------------------------------------------------------------------------------------------------


def snapshot(directory: Path) -> dict[str, Any]:
    """All that a restart would know."""
    store = DeviceStore(directory)
    durable = store.durable_state()
    seen = {
        "models": tuple((m.version, store.model_path(m).read_bytes()) for m in durable.models),
        "floor": store.floor,
        "answer": durable.answer,
        "message": store.message(durable.answer) if durable.answer and store.has_message(durable.answer) else b"",
        "revoked": store.revocations(),
    }
    for model in durable.models:
        assert store.card(model) == MODEL.card
    leftovers = list(directory.rglob("*.new"))
    store.close()
    assert leftovers == []
    return seen


def install_second(store: DeviceStore) -> None:
    file, reference, _ = version_two()
    store.install(manifest(2, file, reference), base=store.models[0], patches=(reference,), policy=Policy())


def answer_second(store: DeviceStore) -> None:
    put(store, 2)


def accept(store: DeviceStore) -> None:
    pending = store.durable_state().answer
    assert pending is not None
    settle(store, pending, AnswerOutcome.ACCEPTED)


def prepare(directory: Path) -> None:
    store = DeviceStore(directory)
    with_version_one(store)
    fetched(store, version_two()[2])
    settle(store, put(store, 1), AnswerOutcome.ACCEPTED)
    store.save_revocations(b"old list")
    store.close()


def prepare_pending(directory: Path) -> None:
    prepare(directory)
    store = DeviceStore(directory)
    put(store, 2)
    store.close()


OPERATIONS: dict[str, tuple[Callable[[Path], None], Callable[[DeviceStore], object]]] = {
    "raise floor": (prepare, lambda store: store.raise_floor(5)),
    "install": (prepare, install_second),
    "answer": (prepare, answer_second),
    "settle": (prepare_pending, accept),
    "revocations": (prepare, lambda store: store.save_revocations(b"new list")),
    "card": (prepare, lambda store: store.install_card(fetched(store, CARD), Policy())),
}


@pytest.mark.parametrize("lossy", [False, True])
@pytest.mark.parametrize("name", OPERATIONS)
@pytest.mark.long
def test_store_operations_are_atomic_under_power_loss_at_every_step(tmp_path: Path, name: str, lossy: bool) -> None:
    """Whatever step power fails at, a restart sees all of the operation or none of it, and can do it again."""
    ready, operation = OPERATIONS[name]
    ready(tmp_path / "before")
    before = snapshot(tmp_path / "before")
    whole = FragileDisk(lossy=lossy)
    ready(tmp_path / "after")
    store = DeviceStore(tmp_path / "after", disk=whole)
    first = whole.steps
    operation(store)
    store.close()
    after = snapshot(tmp_path / "after")
    assert (before == after) is (name == "card")
    assert whole.steps > first
    reached = set()
    for cut in range(first, whole.steps):
        directory = tmp_path / str(cut)
        ready(directory)
        store = DeviceStore(directory, disk=FragileDisk(cut, lossy=lossy))
        with pytest.raises(PowerCutError):
            operation(store)
        store.close()
        seen = snapshot(directory)
        assert seen in (before, after), f"step {cut}"
        reached.add(seen == after)
        if seen == before:
            again = DeviceStore(directory)
            operation(again)
            again.close()
            assert snapshot(directory) == after
    assert reached == ({True} if before == after else {False, True})


def test_power_loss_during_startup_cleanup_preserves_the_state(tmp_path: Path) -> None:
    def litter(directory: Path) -> None:
        prepare(directory)
        (directory / "record.new").write_bytes(b"torn")
        (directory / "models" / f"{'0' * 64}.tflite").write_bytes(b"torn")
        (directory / "answers" / "0001.new").write_bytes(b"torn")

    litter(tmp_path / "whole")
    disk = FragileDisk()
    DeviceStore(tmp_path / "whole", disk=disk).close()
    expected = snapshot(tmp_path / "whole")
    assert disk.steps >= 6
    for cut in range(disk.steps):
        directory = tmp_path / str(cut)
        litter(directory)
        with pytest.raises(PowerCutError):
            DeviceStore(directory, disk=FragileDisk(cut))
        assert snapshot(directory) == expected
