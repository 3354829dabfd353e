"""The function as OpenFaaS and OpenWhisk call it, by their documents; `test_trainer` has Google's runtime."""

from __future__ import annotations

import base64
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.functions import SECRET

from fleetfed.device.faas.function import TrainingFunction
from fleetfed.device.training.faas_messages import SECRET_HEADER, Action, Call, Reply
from fleetfed.sdk.data import datasets
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire import codec
from tests.device.training.test_faas_trainer import MODEL


def call(device: str = "d-01") -> bytes:
    return codec.encode(
        Call(action=Action.TRAIN, device=device, card=MODEL.card.encode(), model=MODEL.data, seconds=1000.0)
    )


@pytest.fixture
def function(tmp_path: Path) -> TrainingFunction:
    datasets.digits().take(np.arange(20)).save(tmp_path / "d-01.npz")
    return TrainingFunction({"path": str(tmp_path / "{device}.npz")}, secret=SECRET)


def test_reply_is_wrapped_in_the_openfaas_and_openwhisk_formats(function: TrainingFunction) -> None:
    _, kind, body = function.answer(SECRET, call())
    assert codec.decode(Reply, body, limit=len(body)).figures.seen == 13
    headers = {SECRET_HEADER: SECRET}
    assert function.openfaas(SimpleNamespace(headers=headers, body=call())) == {
        "statusCode": 200,
        "headers": {"Content-type": kind},
        "body": body,
    }
    assert function.openwhisk({"__ow_headers": headers, "__ow_body": base64.b64encode(call()).decode()}) == {
        "statusCode": 200,
        "headers": {"Content-Type": kind},
        "body": base64.b64encode(body).decode(),
    }


@pytest.mark.parametrize(
    ("secret", "body", "status"),
    [("", call(), 401), ("ü" * 20, call(), 401), (SECRET, b"\xc1garbage", 400), (SECRET, call("../d-01"), 400)],
    ids=["no secret", "wrong secret", "garbage", "a path as the id"],
)
def test_call_with_wrong_secret_or_malformed_body_is_rejected(
    function: TrainingFunction, secret: str, body: bytes, status: int
) -> None:
    arguments: dict[str, Any] = {"__ow_headers": {SECRET_HEADER: secret}, "__ow_body": base64.b64encode(body)}
    assert function.openwhisk(arguments)["statusCode"] == status


def test_function_with_an_empty_secret_raises_config_error() -> None:
    with pytest.raises(ConfigError, match="openssl rand"):
        TrainingFunction({"path": "data.npz"}, secret="")
