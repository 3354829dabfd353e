import numpy as np
import pytest
from fleetfed_testing.small_graphs import trained

from fleetfed.models import zoo
from fleetfed.models.export.compare import predict
from fleetfed.models.export.graph import interpreter_of, parse
from fleetfed.models.export.inference import inference_card, make_inference_file
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.patch.delta import apply_patch, make_patch


@pytest.mark.parametrize("name", zoo.MODEL_NAMES)
@pytest.mark.long
def test_inference_export_is_small_and_matches_the_trainable_model(name):
    data, card = trained(name)
    x = np.random.default_rng(2).normal(size=(3, *card.input_shape)).astype(np.float32)
    with Model(data, card) as model:
        expected = model.infer(x)
    small = make_inference_file(data)
    assert expected.std() > 0.01
    assert np.allclose(predict(small, x), expected, atol=1e-5)
    assert len(small) < 4 * card.parameters + 10_000


@pytest.mark.long
def test_inference_export_runs_any_batch_size_without_signatures():
    data, card = trained("digits")
    interpreter = interpreter_of(make_inference_file(data))
    (taken,), (given,) = interpreter.get_input_details(), interpreter.get_output_details()
    interpreter.resize_tensor_input(taken["index"], (5, *card.input_shape), strict=True)
    interpreter.allocate_tensors()
    x = np.random.default_rng(2).normal(size=(5, *card.input_shape)).astype(np.float32)
    interpreter.set_tensor(taken["index"], x)
    interpreter.invoke()
    with Model(data, card) as model:
        assert np.allclose(interpreter.get_tensor(given["index"]), model.infer(x), atol=1e-5)


@pytest.mark.long
def test_exports_of_two_versions_share_a_layout_and_can_be_patched():
    (old, card), (new, _) = trained("digits", 1), trained("digits", 2)
    before, after = make_inference_file(old), make_inference_file(new)
    table = inference_card(before, card).table
    assert table == inference_card(after, card).table
    moved = read_weights(after, table) - read_weights(before, table)
    made = make_patch(before, moved, table, bits=16)
    patched = apply_patch(before, table, made.patch)
    x = np.random.default_rng(2).normal(size=(3, *card.input_shape)).astype(np.float32)
    assert np.allclose(predict(bytes(patched), x), predict(after, x), atol=1e-3)


@pytest.mark.long
def test_inference_card_round_trips_and_loads_with_the_export():
    data, card = trained("digits")
    small = make_inference_file(data)
    decoded = ModelCard.decode(inference_card(small, card).encode())
    with Model(small, decoded) as model:
        assert model.infer(np.zeros((1, *card.input_shape), np.float32)).shape == (1, 10)


@pytest.mark.long
def test_model_without_an_infer_signature_is_rejected():
    with pytest.raises(ConfigError, match="no `infer` signature"):
        make_inference_file(_without_signatures(trained("digits")[0]))


def _without_signatures(data):
    from fleetfed.models.export.graph import encode

    model = parse(data)
    model.signatureDefs = []
    return encode(model)
