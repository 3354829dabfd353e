"""Covers PyTorch's `Dataset` and `DataLoader` as data, in simulations and on devices."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, StackDataset, SubsetRandomSampler, TensorDataset

import fleetfed
from fleetfed.device.training.data import TrainingData
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError
from tests.pytorch.nets import cnn, digits

pytestmark = pytest.mark.torch
X, Y = (each[:100] for each in digits())
PAIRS = TensorDataset(torch.tensor(X), torch.tensor(Y))


class Stream(IterableDataset):  # type: ignore[misc]
    def __iter__(self) -> Any:
        return zip(X, Y.tolist(), strict=True)


class Augmented(Dataset):  # type: ignore[misc]
    def __len__(self) -> int:
        return len(X)

    def __getitem__(self, index: int) -> Any:
        return PAIRS[index][0] + torch.rand(8, 8), Y[index]


FORMS = {
    "dataset": PAIRS,
    "loader": DataLoader(PAIRS, 32, shuffle=True, drop_last=True),
    "stream": Stream(),
    "loader of a stream": DataLoader(Stream(), 32),
    "dictionaries of lists": StackDataset(img=X.tolist(), label=Y.tolist(), file=["a.png"] * 100),
    "loader of dictionaries": DataLoader(StackDataset(pixel_values=X, labels=Y), 32),
    "dictionary": {"image": torch.tensor(X, requires_grad=True), "target": Y},
}


@pytest.mark.parametrize("form", FORMS)
def test_dataset_gives_the_same_model_as_its_arrays(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(globals(), "sensor", lambda: FORMS[form])
    module, forms = cnn(), ((X, Y), FORMS[form], {"function": f"{__name__}:sensor"})
    runs = [fleetfed.simulate(module, [each] * 2, 1, validation=each, progress=False) for each in forms]
    assert len({(run.sha256, run.history[0]["loss"]) for run in runs}) == 1


def test_loader_supplies_its_batch_size_and_only_its_samplers_examples() -> None:
    loader = DataLoader(PAIRS, 7, sampler=SubsetRandomSampler(range(30)))
    run = fleetfed.simulate(cnn(), [loader] * 2, 1, holdout=0, progress=False)
    assert (run.card.batch, run.history[0]["examples"]) == (7, 60)
    assert fleetfed.from_torch(cnn(), loader).card.batch == 7


def test_random_transform_keeps_the_same_examples_held_out() -> None:
    data = TrainingData(DataConfig(function=f"{__name__}:Augmented"))
    np.testing.assert_array_equal(data.read(None)[1].x, data.read(None)[1].x)


def test_dataset_is_partitioned_like_its_arrays() -> None:
    np.testing.assert_equal(fleetfed.partition(PAIRS, devices=3), fleetfed.partition(X, Y, devices=3))


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (PAIRS, "one dataset per device"),
        ([StackDataset(X, Y, Y)] * 2, "has 3 values.*Return a dictionary"),
        ([StackDataset([np.ones(1 + at % 5) for at in range(100)], Y)] * 2, "pad or crop"),
    ],
)
def test_ambiguous_dataset_is_rejected_with_a_remedy(data: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        fleetfed.simulate(cnn(), data, 1)
