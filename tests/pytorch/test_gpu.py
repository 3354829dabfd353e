"""Covers modules on a GPU. The same tests run on the CPU, because most machines have none."""

import numpy as np
import pytest

import fleetfed

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("ignore")]

PLACES = ["cpu", *(["cuda"] if torch.cuda.is_available() else [])]


@pytest.mark.parametrize("place", PLACES)
def test_result_follows_from_the_seed_alone_and_the_callers_state_stays(place):
    rng = np.random.default_rng(1)
    fleet = [(rng.random((40, 1, 8, 8), np.float32), rng.integers(3, size=40)) for _ in range(2)]
    torch.manual_seed(0)
    layers = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Flatten(), nn.Dropout(0.5), nn.Linear(144, 3)
    module = nn.Sequential(*layers).to(place)
    hashes = set()
    for callers_seed in (1, 2):
        torch.manual_seed(callers_seed)
        expected = torch.rand(3, device=place)
        torch.manual_seed(callers_seed)
        hashes.add(fleetfed.simulate(module, fleet, 2, progress=False).sha256)
        assert torch.equal(torch.rand(3, device=place), expected)
    assert len(hashes) == 1
    assert not torch.backends.cudnn.deterministic
