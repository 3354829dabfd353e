import contextlib
import dataclasses

import msgpack
import pytest
from fleetfed_testing.small_models import with_output
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.models import zoo
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.model.card import ModelCard, Output, Task
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.metric import Metric

CARD = zoo.load_card("digits")
RAW = CARD.encode()
OUTPUT = {"shape": [10], "classes": 10}


def with_fields(**changes: object) -> bytes:
    return msgpack.packb(msgpack.unpackb(RAW) | changes)


def test_encode_and_decode_are_inverse_and_deterministic():
    assert ModelCard.decode(RAW) == CARD
    assert ModelCard.decode(RAW).encode() == RAW
    assert CARD.parameters == 6090


def test_card_decoding_ignores_unknown_fields():
    assert ModelCard.decode(with_fields(color="green")) == CARD


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"format": 1}, RejectReason.UNKNOWN_VERSION),
        ({"name": "Digits"}, RejectReason.MALFORMED),
        ({"name": "../etc"}, RejectReason.MALFORMED),
        ({"name": ""}, RejectReason.OUT_OF_RANGE),
        ({"outputs": []}, RejectReason.OUT_OF_RANGE),
        ({"outputs": [OUTPUT, OUTPUT]}, RejectReason.MALFORMED),
        *(
            ({"outputs": [OUTPUT | wrong]}, RejectReason.MALFORMED)
            for wrong in (
                {"classes": 1},
                {"classes": 9},
                {"classes": True},
                {"task": "regression"},
                {"task": 7},
                {"class_names": ["zero"]},
                {"name": "a b"},
                {"autoencodes": True},
                {"padding": {"input": 1}},
                {"padding": {"input": 0}},
            )
        ),
        ({"inputs": []}, RejectReason.MALFORMED),
        ({"inputs": [{"shape": [8], "dtype": "uint8"}]}, RejectReason.MALFORMED),
        ({"inputs": [{"shape": []}]}, RejectReason.OUT_OF_RANGE),
        ({"inputs": [{"shape": [8, 0, 1]}]}, RejectReason.OUT_OF_RANGE),
        ({"inputs": [{"shape": [8], "range": [1.0, 1.0]}]}, RejectReason.MALFORMED),
        ({"inputs": [{"shape": [8]}, {"shape": [8]}]}, RejectReason.MALFORMED),
        ({"kinds": ["trained"]}, RejectReason.MALFORMED),
        ({"signatures": ["infer", "train_sgd"]}, RejectReason.MALFORMED),
        ({"layout": bytes(32)}, RejectReason.MALFORMED),
        ({"layout": bytes(31)}, RejectReason.OUT_OF_RANGE),
        ({"file_bytes": 100}, RejectReason.MALFORMED),
        ({"file_bytes": limits.MAX_BLOB_BYTES + 1}, RejectReason.OUT_OF_RANGE),
        ({"batch": 0}, RejectReason.OUT_OF_RANGE),
    ],
)
def test_inconsistent_model_card_is_rejected(changes, reason):
    with pytest.raises(RemoteProtocolError) as caught:
        ModelCard.decode(with_fields(**changes))
    assert caught.value.reason is reason


@pytest.mark.parametrize(
    ("task", "classes", "output", "target", "metric"),
    [
        (Task.CLASSIFICATION, 10, (10,), (), Metric.ACCURACY),
        (Task.CLASSIFICATION, 2, (1,), (), Metric.ACCURACY),
        (Task.CLASSIFICATION, 3, (32, 32, 3), (32, 32), Metric.ACCURACY),
        (Task.MULTI_LABEL, 4, (4,), (4,), Metric.ACCURACY),
        (Task.REGRESSION, 0, (1,), (1,), Metric.ERROR),
        (Task.RECONSTRUCTION, 0, (640,), None, Metric.ERROR),
        (Task.CUSTOM, 0, (4, 4, 8), (), Metric.LOSS),
        (Task.NONE, 0, (3,), None, Metric.LOSS),
    ],
)
def test_task_determines_target_shape_and_metric(task, classes, output, target, metric):
    card = with_output(CARD, task=task, classes=classes, shape=output)
    card.validate()
    assert card.output.target_shape == target
    assert card.metric is metric


def test_custom_or_multi_output_loss_is_used_as_the_metric():
    assert with_output(CARD, custom_loss=True).metric is Metric.LOSS
    label = dataclasses.replace(CARD.output, name="label")
    box, code = Output(name="box", shape=(4,), task=Task.REGRESSION), Output(name="code", shape=(2,), task=Task.NONE)
    detector = ModelCard.decode(dataclasses.replace(CARD, outputs=(box, label)).encode())
    assert (detector.metric, detector.output, detector.classes) == (Metric.LOSS, label, 10)
    coder = dataclasses.replace(CARD, outputs=(code, box))
    assert (coder.metric, coder.output) == (Metric.ERROR, box)


def test_unset_ignore_class_is_omitted_from_the_encoded_card():
    assert b"ignore_class" not in RAW
    assert ModelCard.decode(with_output(CARD, ignore_class=0).encode()).output.ignore_class == 0


def test_a_moved_tensor_is_rejected_by_the_layout_hash():
    tensors = (dataclasses.replace(CARD.tensors[0], offset=CARD.tensors[0].offset - 4), *CARD.tensors[1:])
    with pytest.raises(RemoteProtocolError, match="layout hash"):
        ModelCard.decode(dataclasses.replace(CARD, tensors=tensors).encode())


def test_oversized_card_is_rejected_before_parsing():
    with pytest.raises(RemoteProtocolError) as caught:
        ModelCard.decode(b"\x00" * (limits.MAX_MANIFEST_BYTES + 1))
    assert caught.value.reason is RejectReason.TOO_LARGE


@pytest.mark.long
@given(st.data())
def test_corrupt_bytes_decode_or_raise_the_documented_error(data):
    raw = bytearray(RAW)
    for _ in range(data.draw(st.integers(1, 4))):
        raw[data.draw(st.integers(0, len(raw) - 1))] = data.draw(st.integers(0, 255))
    end = data.draw(st.integers(0, len(raw)))
    for candidate in (bytes(raw), bytes(raw[:end])):
        with contextlib.suppress(RemoteProtocolError):
            ModelCard.decode(candidate)


def test_card_detects_file_changes_outside_the_weights():
    data = zoo.load("digits", seed=7).data
    CARD.check_file(data)
    with pytest.raises(ConfigError, match="bytes"):
        CARD.check_file(data[:-1])
    edges = {at for slot in CARD.tensors for at in (slot.offset - 1, slot.end)}
    for at in {0, len(data) - 1, *edges}:
        changed = bytearray(data)
        changed[at] ^= 1
        with pytest.raises(ConfigError, match="SHA-256 of the graph"):
            CARD.check_file(changed)
