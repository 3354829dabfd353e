"""Covers a model like YAMNet: a filter bank, a logarithm, and a sigmoid for each class."""

import wave

import numpy as np
import pytest
from fleetfed_testing.deployed import dense, imported
from fleetfed_testing.small_graphs import Writer, numbers

from fleetfed.sdk.checks.preview import of_path
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.errors import DataError

SAMPLES = 4000
NAMES = "Dog", "Rain", "Speech"


def tagger(before_log: str = "SQUARE", **options):
    """Return a model that hears no class."""
    write = Writer(1, SAMPLES)
    power = write(before_log, dense(write.graph, 0, 40), shape=(1, 40))
    positive = write("ADD", power, np.ones(1, np.float32), shape=(1, 40), options="Add")
    features = write("LOG", positive, shape=(1, 40))
    weights = numbers(3, 40) / 10, np.array([-3, -4, -5], np.float32)
    write(
        "LOGISTIC", write("FULLY_CONNECTED", features, *weights, shape=(1, 3), options="FullyConnected"), shape=(1, 3)
    )
    return imported(write.graph, class_names=NAMES, last_layers=2, **options)


@pytest.mark.long_cases
@pytest.mark.parametrize(("before_log", "tensors"), [("SQUARE", 2), ("EXP", 4)], ids=["spectrum", "softplus"])
def test_layer_before_a_logarithm_is_frozen_unless_that_is_an_activation(before_log: str, tensors: int) -> None:
    assert len(tagger(before_log).card.tensors) == tensors


@pytest.mark.long
def test_class_name_or_number_is_the_only_label_of_a_clip() -> None:
    targets = Targets(tagger().card)
    assert targets.fit(np.array(["rain", "0"]), 2, "clips").tolist() == [[0, 1, 0], [1, 0, 0]]
    with pytest.raises(DataError, match="'Cat' is not one of the model's classes"):
        targets.fit(np.array(["Dog", "Cat"]), 2, "clips")


def test_trained_model_needs_its_sample_rate_and_a_low_score_names_it(tmp_path) -> None:
    pytest.importorskip("soundfile")
    (tmp_path / "Dog").mkdir()
    with wave.open(str(tmp_path / "Dog/1.wav"), "wb") as recording:
        recording.setparams((1, 2, 44_100, 0, "NONE", ""))
        recording.writeframes((1000 * numbers(12 * SAMPLES)).astype("<i2").tobytes())
    for rate, message in ((0, "does not specify its sample rate"), (16_000, "44100 Hz, expected 16000 Hz")):
        built = tagger(sample_rate=rate)
        with pytest.raises(DataError, match=message):
            of_path(built.data, built.card, tmp_path)
    built = tagger(sample_rate=44_100)
    warning = of_path(built.data, built.card, tmp_path).warnings[1]
    assert "finds 0 of 12 labels" in warning
    assert "sample rate" in warning
