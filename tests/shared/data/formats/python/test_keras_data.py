"""`simulate` takes the data that Keras's ``fit`` takes, and trains on it as on arrays."""

from __future__ import annotations

import subprocess
import sys

import numpy as np
import pytest

import fleetfed
from fleetfed.sdk.data.sources import DataSource
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.formats.python import keras_data
from fleetfed.shared.errors import ConfigError

pytestmark = pytest.mark.tensorflow

WIDE, NARROW = np.split(np.random.default_rng(0).standard_normal((50, 5), np.float32), [3], axis=1)
LABELS = (WIDE[:, 0] > NARROW[:, 0]).astype(np.int32)


def tf_dataset(parts, batch_size=8):
    import tensorflow as tf

    return tf.data.Dataset.from_tensor_slices(parts).batch(batch_size)


def py_dataset(x, y, *, length=7):
    import keras

    class Batches(keras.utils.PyDataset):  # type: ignore[misc]
        num_batches = length

        def __getitem__(self, index):
            return keras.tree.map_structure(lambda part: part[8 * index : 8 * index + 8], (x, y))

    return Batches()


def generated(generator):
    import tensorflow as tf

    signature = (tf.TensorSpec((None, 3)), tf.TensorSpec((None,), tf.int32))
    return tf.data.Dataset.from_generator(generator, output_signature=signature)


def read(dataset):
    return DataSource.of(dataset, DataConfig(), name="d-01").arrays


def train(model, data, **arguments):
    return fleetfed.simulate(model, [data] * 2, 1, progress=False, workers=1, **arguments)


@pytest.fixture(scope="module")
def two_inputs():
    import keras

    keras.utils.set_random_seed(1)
    # The names are not in alphabetical order, so that sorting them would fail.
    inputs = [keras.Input((3,), name="wide"), keras.Input((2,), name="narrow")]
    model = keras.Model(inputs, keras.layers.Dense(2, "softmax")(keras.layers.concatenate(inputs)))
    model.compile("sgd", "sparse_categorical_crossentropy")
    return model


@pytest.mark.parametrize(
    ("make", "arguments"),
    [
        (lambda: ([WIDE, NARROW], LABELS), {"batch_size": 8}),
        (lambda: tf_dataset(((WIDE, NARROW), LABELS)), {}),
        (lambda: tf_dataset(({"wide": WIDE, "narrow": NARROW}, LABELS), 20), {"batch_size": 8}),
        (lambda: py_dataset([WIDE, NARROW], LABELS), {}),
    ],
    ids=["list", "tf.data", "tf.data with other batches", "PyDataset"],
)
def test_each_form_of_data_gives_the_same_model_and_score_as_named_arrays(two_inputs, make, arguments):
    named = ({"wide": WIDE, "narrow": NARROW}, LABELS)
    expected = train(two_inputs, named, batch_size=8, validation=named)
    run = train(two_inputs, make(), validation_data=make(), **arguments)
    assert (run.card.batch, run.sha256) == (8, expected.sha256)
    assert run.history[0]["loss"] == expected.history[0]["loss"]


def test_run_predicts_a_list_of_inputs_as_keras_does(two_inputs):
    predicted = fleetfed.build(two_inputs, batch_size=8).predict([WIDE, NARROW])
    np.testing.assert_allclose(predicted, two_inputs([WIDE, NARROW]), atol=1e-5)


def test_two_inputs_of_one_shape_and_two_outputs_are_not_taken_for_two_examples():
    import keras

    inputs = [keras.Input((3,)), keras.Input((3,))]
    joined = keras.layers.concatenate(inputs)
    model = keras.Model(inputs, [keras.layers.Dense(2, "softmax")(joined), keras.layers.Dense(1)(joined)])
    model.compile("sgd", ["sparse_categorical_crossentropy", "mse"])
    run = train(model, ([WIDE, -WIDE], [LABELS, NARROW[:, 0]]), holdout=0)
    assert run.history[0]["examples"] == 100


def test_dataset_keeps_its_string_labels_and_sample_weights():
    names = np.array(["kühl", "warm"])[LABELS]
    arrays = (WIDE, names, np.abs(NARROW[:, 0]))
    for found, expected in zip(read(tf_dataset(arrays)), arrays, strict=True):
        np.testing.assert_array_equal(found, expected)


@pytest.mark.parametrize("batch_size", [2, 8])
def test_batch_with_as_many_examples_as_outputs_keeps_its_targets_and_weights(batch_size):
    first, second = np.abs(NARROW.T)
    x, y, weights = read(tf_dataset((WIDE, (first, second), (second, first)), batch_size))
    np.testing.assert_array_equal(x, WIDE)
    np.testing.assert_array_equal([y["0"], y["1"], weights["0"], weights["1"]], [first, second, second, first])


def test_dataset_keeps_other_inputs_beside_one_named_x():
    x, y, _ = read(tf_dataset(({"x": WIDE, "aux": NARROW}, LABELS)))
    np.testing.assert_equal((x, y), ({"x": WIDE, "aux": NARROW}, LABELS))


@pytest.mark.filterwarnings("ignore:data of d-0.*looks like raw units")
def test_raw_parts_of_a_model_with_several_inputs_and_outputs_are_named_in_a_warning():
    import keras

    inputs = [keras.Input((3,), name="wide"), keras.Input((2,), name="narrow")]
    joined = keras.layers.concatenate(inputs)
    model = keras.Model(inputs, [keras.layers.Dense(1, name=name)(joined) for name in ("small", "large")])
    model.compile("adam", ["mse", "mse"])
    data = ([WIDE, 100 * NARROW], [WIDE[:, 0], 500 + WIDE[:, 1]])
    for start in (model, fleetfed.build(model, batch_size=np.int64(8))):  # type: ignore[arg-type]
        with pytest.warns(UserWarning, match="Its inputs 'narrow' and targets 'large' are far from 1"):
            assert train(start, data, batch_size=np.int64(8)).card.batch == 8


def test_finite_dataset_of_unknown_length_is_partitioned():
    devices = fleetfed.partition(generated(lambda: [(WIDE, LABELS)] * 2), devices=2, by="iid")
    assert [len(x) for x, _ in devices.values()] == [50, 50]


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: tf_dataset((WIDE, LABELS)).repeat(), r"RepeatDataset of d-01 is endless. Remove `repeat\(\)`"),
        (lambda: generated(lambda: [(WIDE, LABELS)]).repeat(), "is endless"),
        (lambda: py_dataset(WIDE, LABELS, length=None), "is endless. Let `num_batches`"),
        (lambda: tf_dataset((WIDE, LABELS)).unbatch(), "yields single examples"),
        (lambda: tf_dataset((WIDE, WIDE)).unbatch(), r"single examples of shape \(3,\).*Call `batch"),
    ],
    ids=["repeated", "repeated generator", "PyDataset", "no batches", "no batches of vectors"],
)
def test_endless_or_unbatched_dataset_is_rejected(make, message):
    with pytest.raises(ConfigError, match=message):
        read(make())


@pytest.mark.parametrize(("limit", "value"), [("MAX_BATCHES_OF_UNKNOWN_LENGTH", 20), ("MAX_MIB_OF_UNKNOWN_LENGTH", 0)])
def test_only_a_dataset_of_unknown_length_is_stopped_at_a_limit(monkeypatch, limit, value):
    import tensorflow as tf

    def forever():
        while True:
            yield WIDE, LABELS

    monkeypatch.setattr(keras_data, limit, value)
    with pytest.raises(ConfigError, match=r"seems endless.*assert_cardinality"):
        read(generated(forever))
    declared = generated(forever).take(30).apply(tf.data.experimental.assert_cardinality(30))
    assert len(read(declared)[0]) == 30 * 50


def test_one_dataset_for_the_whole_fleet_is_rejected_with_a_hint():
    with pytest.raises(ConfigError, match="use `partition"):
        fleetfed.simulate("digits", tf_dataset((WIDE, LABELS)), 1)


def test_simulation_with_arrays_imports_neither_tensorflow_nor_keras():
    code = (
        "import sys, numpy as np, fleetfed; data = np.zeros((4, 8, 8, 1)), np.arange(4); "
        "fleetfed.simulate('digits', [data] * 2, 1, validation_data=data, progress=False); "
        "assert not {'tensorflow', 'keras'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", code], check=True, capture_output=True)
