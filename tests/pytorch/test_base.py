"""Covers frozen tensors that stay on the device, pinned by their hash."""

from __future__ import annotations

from pathlib import Path

import pytest
import safetensors.torch
import torch
from torch import nn

import fleetfed
from fleetfed.shared.errors import ConfigError
from tests.pytorch.nets import digits, with_base, with_other_base

pytestmark = pytest.mark.torch
X, Y = (each[:100] for each in digits())


def test_frozen_base_stays_out_of_the_file_and_trains_like_one_that_is_sent() -> None:
    module = with_base()
    local, sent = (
        fleetfed.simulate(fleetfed.from_torch(module, X, Y, send_base=send), [(X, Y)] * 2, 1, progress=False)
        for send in (False, True)
    )
    assert safetensors.torch.load(local.model).keys() == {"1.weight", "1.bias"}
    torch.testing.assert_close(local.state_dict(), sent.to_torch(with_other_base()).state_dict(), atol=2e-3, rtol=0)
    torch.testing.assert_close(module[0].state_dict(), with_base()[0].state_dict(), atol=0, rtol=0)


@pytest.mark.parametrize("name", ["0.0.weight", "0.1.running_var"])
def test_base_with_one_other_value_is_rejected_and_nothing_is_loaded(name: str) -> None:
    run, module = fleetfed.from_torch(with_base(), X, Y), with_base()
    state = run.to_torch(module).state_dict()
    state[name].view(-1)[0] += 0.001
    state["1.bias"].zero_()
    with pytest.raises(ConfigError, match=r"another frozen base.*expected SHA-256 \w{12}, found \w{12}"):
        run.to_torch(module)
    assert not module[1].bias.any()


@pytest.mark.parametrize("trainable", [False, True])
def test_card_decides_what_the_base_is(trainable: bool) -> None:
    run = fleetfed.from_torch(with_base(), X, Y)
    torch.testing.assert_close(run.to_torch(with_base().requires_grad_(trainable)).state_dict(), run.state_dict())


def test_checkpoint_of_another_base_is_rejected(tmp_path: Path) -> None:
    module = with_base()
    fleetfed.simulate(module, [(X, Y)] * 2, 1, checkpoint=tmp_path / "run", progress=False)
    module[0] = with_other_base()[0]
    with pytest.raises(ConfigError, match="first model"):
        fleetfed.simulate(module, [(X, Y)] * 2, 2, checkpoint=tmp_path / "run", progress=False)


def test_frozen_embedding_that_rescales_itself_keeps_its_hash() -> None:
    module = nn.Sequential(nn.Embedding(10, 8, max_norm=1).requires_grad_(False), nn.Flatten(), nn.Linear(8, 10))
    assert fleetfed.simulate(module, [(Y, Y)] * 2, 1, progress=False).history[0]["contributors"] == 2


def test_base_above_the_file_limit_can_only_stay_local() -> None:
    module = with_base()
    module.large = nn.Parameter(torch.zeros(68_000_000), requires_grad=False)
    assert len(fleetfed.from_torch(module, X, Y).model) < 11_000
    with pytest.raises(ConfigError, match=r"the limit is 268435456.*leave the frozen ones on the devices"):
        fleetfed.from_torch(module, X, Y, send_base=True)


def test_updates_on_a_local_base_are_sketched_only_on_request() -> None:
    module = nn.Sequential(with_base()[0], nn.Linear(256, 400))
    whole, sketched = (
        fleetfed.simulate(module, [(X, Y)] * 2, 1, update_bytes=size, progress=False).history[0]
        for size in (None, 9000)
    )
    assert whole["bytes_up"] / 2 > 256 * 400 > 9000 >= sketched["bytes_up"] / 2
    assert not whole["limits"]
