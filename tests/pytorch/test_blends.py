"""Covers the blends of trained PyTorch classifiers."""

import numpy as np
import pytest
from fleetfed_testing.forgetting import check_rehearsal_loss, check_unseen_digits_are_kept, rows
from fleetfed_testing.pacing import assert_offsets_soften_the_loss

import fleetfed
from fleetfed.models.assembly.built import BuiltModel
from fleetfed.models.assembly.rebuilt import in_fleets_file
from fleetfed.shared.model.recipe import recipe_of
from fleetfed.shared.model.runtime.interpreter import Model

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("ignore:the data lacks")]

X = np.random.default_rng(1).normal(size=(8, 5)).astype(np.float32)
LABELS = np.arange(8) % 3


def trained(*layers, seed=1):
    torch.manual_seed(seed)
    module = nn.Sequential(*layers)
    for parameter in module.parameters():
        nn.init.normal_(parameter, std=0.7)
    return module


@pytest.mark.parametrize("freezes_base", [False, True])
def test_fitted_module_keeps_the_classes_that_its_fleet_lacks(freezes_base) -> None:
    torch.manual_seed(1)
    module = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
    x, y = rows(0, 600)
    optimizer = torch.optim.Adam(module.parameters(), 0.01)
    for _ in range(150):
        optimizer.zero_grad()
        nn.functional.cross_entropy(module(torch.tensor(x)), torch.tensor(y)).backward()
        optimizer.step()
    module[0].requires_grad_(not freezes_base)
    check_unseen_digits_are_kept(fleetfed.from_torch(module, x, y, batch_size=16), learning_rate=0.01)


@pytest.mark.parametrize(
    ("units", "ending", "y"),
    [
        (3, nn.Identity(), LABELS),
        (3, nn.Softmax(-1), LABELS),
        (1, nn.Sigmoid(), LABELS % 2),
        (3, nn.Identity(), np.ones((8, 3), np.float32)),
    ],
)
def test_training_step_distills_the_rehearsed_examples(units, ending, y) -> None:
    run = fleetfed.from_torch(trained(nn.Linear(5, units), ending), X, y, batch_size=8)
    assert run.card.blends is not None
    check_rehearsal_loss(Model(run.model, run.card, module=run.module), lambda flat: flat[:units])


def test_file_loads_into_the_module_without_fleetfed(tmp_path) -> None:
    from safetensors.torch import load_file

    module = trained(nn.Linear(5, 3))
    other = trained(nn.Linear(5, 3), seed=2)
    other.load_state_dict(load_file(fleetfed.from_torch(module, X, LABELS).save(tmp_path / "net.safetensors")))
    assert torch.equal(other[0].weight, module[0].weight)


def test_new_build_fits_the_fleets_file_unless_a_frozen_tensor_differs() -> None:
    def built(module, **options):
        run = fleetfed.from_torch(module, X, LABELS, **options)
        return BuiltModel(data=run.model, card=run.card)

    new, first, second = map(
        built, (nn.Sequential(nn.Linear(5, 3)), trained(nn.Linear(5, 3)), trained(nn.Linear(5, 3), seed=2))
    )
    assert new.card.blends is None
    for fleets in (new, first):
        fleets.card.check_file(in_fleets_file(second, fleets))
    modules = [trained(nn.Linear(5, 5).requires_grad_(False), nn.Linear(5, 3), seed=seed) for seed in (1, 2)]
    assert in_fleets_file(*(built(module, send_base=True) for module in modules)) is None


@pytest.mark.parametrize(("units", "ending"), [(3, nn.Identity()), (3, nn.Softmax(-1)), (1, nn.Sigmoid())])
def test_trained_classifier_paces_itself(units, ending) -> None:
    module = trained(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, units), ending)
    run = fleetfed.from_torch(module, X, LABELS % max(units, 2), batch_size=8)
    assert (recipe_of(run.card).measures_rate, run.card.optimizer.learning_rate) == (True, 1e-4)
    assert_offsets_soften_the_loss(Model(run.model, run.card, module=run.module))


def test_trained_regression_gets_the_cautious_optimizer_unless_its_start_is_stated() -> None:
    module = trained(nn.Linear(5, 4), nn.Linear(4, 1))
    assert fleetfed.from_torch(module, X, X[:, 0]).card.optimizer.learning_rate == 1e-4
    assert fleetfed.from_torch(module, X, X[:, 0], start="random").card.optimizer is None
