"""A trained Keras classifier rehearses blends, and a new build of it still fits its fleet."""

from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.forgetting import check_rehearsal_loss, check_unseen_digits_are_kept, rows
from fleetfed_testing.pacing import assert_offsets_soften_the_loss

import fleetfed
from fleetfed.models.assembly.rebuilt import in_fleets_file
from fleetfed.models.builder import build
from fleetfed.shared.model.recipe import recipe_of
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.table import read_weights

keras = pytest.importorskip("keras")
L = keras.layers
pytestmark = [pytest.mark.tensorflow, pytest.mark.filterwarnings("ignore:the data lacks")]

SPARSE = "sparse_categorical_crossentropy"


def model_of(shape, *layers, loss=SPARSE, seed=1, trained=True, dtype="float32"):
    keras.utils.set_random_seed(seed)
    model = keras.Sequential([keras.Input(shape, dtype=dtype), *layers], name="model")
    model.compile(keras.optimizers.Adam(0.01), loss)
    if trained:
        rng = np.random.default_rng(seed)
        for weight in model.trainable_weights:
            weight.assign(rng.normal(0, 0.5, weight.shape))
    return model


@pytest.mark.parametrize("freezes_base", [False, True])
def test_fitted_model_keeps_the_classes_that_its_fleet_lacks(freezes_base) -> None:
    model = model_of((64,), L.Dense(128, activation="relu"), L.Dense(10, activation="softmax"), trained=False)
    model.fit(*rows(0, 600), epochs=10, verbose=0)
    model.layers[0].trainable = not freezes_base
    check_unseen_digits_are_kept(fleetfed.build(model), learning_rate=0.01)


@pytest.mark.parametrize(
    ("shape", "units", "activation", "loss"),
    [
        ((5,), 3, "softmax", SPARSE),
        ((4, 5), 3, None, keras.losses.SparseCategoricalCrossentropy(from_logits=True)),
        ((5,), 1, "sigmoid", "binary_crossentropy"),
        ((5,), 3, "sigmoid", "binary_crossentropy"),
    ],
)
def test_training_step_distills_the_rehearsed_examples(shape, units, activation, loss) -> None:
    built = build(model_of(shape, L.Dense(units, activation=activation), loss=loss), batch_size=8)
    assert built.card.blends is not None
    check_rehearsal_loss(Model(built.data, built.card), lambda flat: flat[-units:])


def test_new_weights_and_tokens_get_no_blends() -> None:
    new = model_of((5,), L.Dense(3, activation="softmax"), trained=False)
    tokens = model_of((5,), L.Embedding(9, 2), L.Flatten(), L.Dense(3, activation="softmax"))
    assert [build(model).card.blends for model in (new, tokens)] == [None, None]


def test_new_build_fits_the_fleets_file_unless_more_than_its_weights_differ() -> None:
    def built(activation="relu", **options):
        layers = L.Dense(4, activation=activation, name="hidden"), L.Dense(3, activation="softmax", name="scores")
        return build(model_of((5,), *layers, **options))

    new, first, second, other = built(trained=False), built(), built(seed=2), built("tanh", seed=2)
    for fleets, published in ((new, second), (first, second), (first, new)):
        file = in_fleets_file(published, fleets)
        fleets.card.check_file(file)
        assert np.array_equal(read_weights(file, fleets.card.table), read_weights(published.data, published.card.table))
    assert (in_fleets_file(other, new), in_fleets_file(other, first)) == (None, None)
    assert in_fleets_file(replace(second, card=replace(second.card, batch=2)), first) is None


def uncompiled(*layers, **options):
    model = model_of((5,), *layers, **options)
    model.optimizer = None
    return model


@pytest.mark.parametrize(
    ("units", "activation", "loss"),
    [
        (3, "softmax", SPARSE),
        (3, None, keras.losses.CategoricalCrossentropy(from_logits=True)),
        (1, "sigmoid", "binary_crossentropy"),
    ],
)
def test_trained_classifier_without_an_optimizer_paces_itself(units, activation, loss) -> None:
    built = build(uncompiled(L.Dense(4, "tanh"), L.Dense(units, activation), loss=loss), batch_size=8)
    assert (recipe_of(built.card).measures_rate, built.card.optimizer.learning_rate) == (True, 1e-4)
    assert_offsets_soften_the_loss(Model(built.data, built.card))


def test_compiled_optimizer_and_stated_start_win() -> None:
    compiled = build(model_of((5,), L.Dense(3, "softmax"))).card
    assert (recipe_of(compiled).is_paced, compiled.optimizer.learning_rate) == (False, 0.01)
    stated = build(uncompiled(L.Dense(3, "softmax")), start="random").card
    assert (stated.optimizer, stated.blends, stated.arrived_trained) == (None, None, False)


def test_build_without_an_optimizer_fits_a_fleet_that_began_with_random_weights() -> None:
    new, fitted = (build(uncompiled(L.Dense(3, "softmax", name="scores"), trained=each)) for each in (False, True))
    new.card.check_file(in_fleets_file(fitted, new))
    fitted.card.check_file(in_fleets_file(new, fitted))
