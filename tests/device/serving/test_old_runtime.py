"""Covers releases on a device whose runtime cannot load the user's original file."""

import hashlib
import json
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
from ai_edge_litert import schema_py_generated as schema
from fleetfed_testing.deployed import DIGITS_INT8, changed, digits, imported

from fleetfed.device import CurrentModel
from fleetfed.device.config import PersonalConfig
from fleetfed.device.training import written_back
from fleetfed.models import zoo
from fleetfed.models.assembly.built import BuiltModel
from fleetfed.models.export.graph import encode_aligned
from fleetfed.models.importer.network import parse_original
from fleetfed.shared.errors import HeldBack
from fleetfed.shared.model.ordinary.write_back import write_back
from fleetfed.shared.model.runtime.interpreter import Model
from tests.device.serving.test_release import ReleaseHarness
from tests.device.serving.test_written_back import released

X, Y = digits(600, 1000)


@pytest.fixture(scope="module")
def loadable() -> BuiltModel:
    return imported(DIGITS_INT8.read_bytes())


@pytest.fixture(scope="module")
def too_new() -> BuiltModel:
    """A model whose original lists an operator version that no runtime has, as imported where it does load."""
    model = parse_original(DIGITS_INT8.read_bytes())
    code = schema.OperatorCodeT()
    code.builtinCode = code.deprecatedBuiltinCode = schema.BuiltinOperator.FULLY_CONNECTED
    code.version = 999
    model.operatorCodes.append(code)
    built = imported(encode_aligned(model))
    return replace(built, card=replace(built.card, origin=replace(built.card.origin, is_runnable=True)))


@pytest.fixture
def device(tmp_path) -> ReleaseHarness:
    np.savez(tmp_path / "data.npz", x=X, y=Y)
    return ReleaseHarness(tmp_path)


@pytest.mark.long
def test_releases_are_checked_and_run_through_the_trainable_file(device, too_new) -> None:
    assert device.offer(1, too_new.data, too_new.card).version == 1
    second = changed(too_new, lambda weights: weights * np.float32(1.02))
    assert device.offer(2, second, too_new.card).version == 2
    assert released(device) == write_back(second, too_new.card).data
    assert "FULLY_CONNECTED' version '999'" in device.about["original_error"]
    assert device.about["metric"]["value"] > 0.9
    assert CurrentModel(device.released).predict(X[:5]) == pytest.approx(Model(second, too_new.card).infer(X[:5]))
    assert device.offer(3, changed(too_new, np.zeros_like), too_new.card).held_back == HeldBack.WORSE


@pytest.mark.long_cases
@pytest.mark.parametrize("is_imported", [True, False])
@pytest.mark.parametrize("signer", [b"", b"new key"])
def test_release_that_loads_is_never_replaced_by_one_that_does_not(
    device, loadable, too_new, is_imported, signer
) -> None:
    first = loadable if is_imported else zoo.load("digits")
    device.offer(1, first.data, first.card)
    device.install(2, too_new.data, too_new.card)(bool, signer=signer)
    state = device.states.get_nowait()
    assert (state.version, state.held_back) == (1, HeldBack.UNUSABLE)
    assert "but loads version 1" in state.detail
    assert hashlib.sha256(released(device)).hexdigest() == device.about["sha256"]


def test_release_that_loads_replaces_one_that_does_not(device, loadable, too_new) -> None:
    device.offer(1, too_new.data, too_new.card)
    assert device.offer(2, loadable.data, loadable.card).version == 2
    assert "original_error" not in device.about


@pytest.mark.long
def test_rollback_reaches_a_release_that_does_not_load_only_from_another_such_release(
    device, loadable, too_new
) -> None:
    device.offer(1, too_new.data, too_new.card)
    device.offer(2, changed(too_new, lambda weights: weights * np.float32(1.02)), too_new.card)
    assert device.offer(1, too_new.data, too_new.card, withdrawn=(2,)).version == 1
    device.offer(3, loadable.data, loadable.card)
    state = device.offer(1, too_new.data, too_new.card, withdrawn=(2, 3))
    assert (state.version, state.held_back) == (3, HeldBack.UNUSABLE)


def test_written_back_file_that_does_not_load_is_held_back_if_the_original_loads(device, loadable) -> None:
    with mock.patch.object(written_back, "written_back", return_value=bytes(100)):
        assert device.offer(1, loadable.data, loadable.card).held_back == HeldBack.UNUSABLE


@pytest.mark.parametrize("has_older_runtime", [True, False])
def test_application_with_another_runtime_than_the_device_runs_the_trainable_file(
    device, loadable, too_new, has_older_runtime
) -> None:
    built = too_new if has_older_runtime else loadable
    device.offer(1, built.data, built.card)
    about = dict(device.about)
    if has_older_runtime:
        del about["original_error"]
    else:
        about["original_error"] = "unknown operator"
    (device.released / "model.json").write_text(json.dumps(about))
    assert CurrentModel(device.released).predict(X[:5]) == pytest.approx(Model(built.data, built.card).infer(X[:5]))


def test_personal_layers_are_not_tuned_and_the_status_says_why(tmp_path, too_new) -> None:
    np.savez(tmp_path / "data.npz", x=X, y=Y)
    state = ReleaseHarness(tmp_path, options={"personal": PersonalConfig()}).offer(1, too_new.data, too_new.card)
    assert state.version == 1
    assert "which this runtime cannot load" in state.personal
