"""Picture files reach an imported model as they do in its application, or the user is asked for the range."""

import numpy as np
import pytest
from fleetfed_testing.deployed import imported, save_pictures
from fleetfed_testing.picture_models import classifier, metadata_with

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.errors import ConfigError, DataError

PICTURE = np.random.default_rng(0).integers(0, 256, (6, 5, 3), dtype=np.uint8)
MEAN, STD = [123.675, 116.28, 103.53], [58.395, 57.12, 57.375]
STANDARDIZED = (PICTURE - np.array(MEAN)) / STD


def fed(directory, file, **options):
    data = load(DataConfig(path=save_pictures(directory, [PICTURE], [0])), imported(file, **options).card)
    return data.take(np.arange(1)).batch(np.arange(1))[0][0]


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        ({"limits": (0, 1)}, PICTURE / 255),
        ({"limits": (-1, 127 / 128)}, PICTURE / 128 - 1),
        ({"limits": (-128, 127)}, PICTURE - 128.0),
        ({"limits": (0, 251)}, PICTURE),
        ({"limits": (0, 255), "takes_float": True}, PICTURE),
        ({"limits": (-2.118, 2.64), "metadata": metadata_with(MEAN, STD)}, STANDARDIZED),
        ({"metadata": metadata_with([127.5], [127.5])}, PICTURE / 127.5 - 1),
        ({"metadata": metadata_with([127], [128]), "limits": (-1.65, 1.56)}, (PICTURE - 127.0) / 128),
        ({"metadata": metadata_with(MEAN, [1])}, PICTURE - np.array(MEAN)),
        ({"metadata": metadata_with(MEAN, STD), "shape": (3, 6, 5)}, STANDARDIZED.transpose(2, 0, 1)),
    ],
)
@pytest.mark.long
def test_pictures_get_the_range_that_the_file_gives(tmp_path, file, expected) -> None:
    assert fed(tmp_path, classifier(**file)) == pytest.approx(expected, abs=1e-3)


@pytest.mark.parametrize(
    "file",
    [
        {},
        {"limits": (0, 0.7)},
        {"limits": (-2.118, 2.64)},
        {"limits": (0, 0.8), "metadata": metadata_with([0], [1])},
        {"limits": (-123.7, 140)},
        {"limits": (0, 255), "metadata": metadata_with([127.5], [127.5])},
        {"metadata": metadata_with([1, 2], [1, 1])},
        {"metadata": metadata_with([0], [0])},
        {"metadata": b"corrupt"},
    ],
)
@pytest.mark.long
def test_trained_file_without_a_clear_range_rejects_pictures_until_the_user_gives_one(tmp_path, file) -> None:
    with pytest.raises(DataError, match=r"--input-range .*`0 1`.*`-1 1`.*`0 255`.*ImageNet"):
        fed(tmp_path, classifier(**file))
    assert fed(tmp_path, classifier(**file), input_range=(0, 1)) == pytest.approx(PICTURE / 255, abs=1e-5)


def test_new_head_on_a_trained_base_still_needs_the_range(tmp_path) -> None:
    with pytest.raises(DataError, match="--input-range"):
        fed(tmp_path, classifier(), classes=2)


def test_range_may_differ_by_channel(tmp_path) -> None:
    ends = (-2.118, -2.036, -1.804), (2.249, 2.429, 2.64)
    assert fed(tmp_path, classifier(), input_range=ends) == pytest.approx(STANDARDIZED, abs=1e-3)


@pytest.mark.parametrize("ends", [((0, 0), (1, 1)), (1, 0), (0, np.inf), (0,), ("a", 1), ((), ())])
def test_invalid_range_is_rejected(ends) -> None:
    with pytest.raises(ConfigError, match="range"):
        imported(classifier(), input_range=ends)


def test_range_of_the_stored_integers_is_rejected() -> None:
    with pytest.raises(ConfigError, match="from 0 to 255, and cannot hold the range -128 to 127"):
        imported(classifier(limits=(0, 255)), input_range=(-128, 127))


@pytest.mark.long_cases
@pytest.mark.parametrize(("given", "differs"), [((0, 1), True), ((-1, 1), False)])
def test_a_given_range_gets_a_note_if_the_file_suggests_another(given, differs) -> None:
    notes = imported(classifier(limits=(-1, 127 / 128)), input_range=given).notes
    assert any("but the file suggests" in each for each in notes) == differs
