"""A device calls a function in Google's own runtime: the same bits as training here, whatever fails on the way."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing import training_jobs
from fleetfed_testing.brokers import free_port
from fleetfed_testing.functions import SECRET, FunctionServer, function_server
from fleetfed_testing.training_jobs import Fixed

from fleetfed.device.config import DeviceConfig, FaasConfig
from fleetfed.device.faas.function import TrainingFunction
from fleetfed.device.training import faas_trainer as faas
from fleetfed.device.training.faas_messages import Reply
from fleetfed.device.training.faas_trainer import FunctionTrainer
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import (
    Signals,
    Trained,
    TrainingCancelledError,
    TrainingDeclinedError,
    TrainingTask,
)
from fleetfed.models import zoo
from fleetfed.sdk.data import datasets
from fleetfed.shared import config
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import DeclineReason, Eligibility, Training
from tests.device.training.test_comparison import comparing

MODEL = zoo.load("digits", 1)
DEVICE = {"identity": ".", "state": ".", "broker": {"host": "none"}}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FunctionServer]:
    with function_server(tmp_path_factory.mktemp("function")) as running:
        datasets.digits().take(np.arange(60)).save(running.data / "d-01.npz")
        (running.data / "digits.tflite").write_bytes(MODEL.data)
        yield running


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(faas, "FIRST_RETRY_DELAY_SECONDS", 0.0)


def remote(server: FunctionServer, device: str = "d-01", **changes: Any) -> FunctionTrainer:
    return FunctionTrainer(config.build(FaasConfig, server.settings | changes, where="test"), device)


def local(directory: Path) -> TfliteTrainer:
    table = DEVICE | {"data": {"path": "d-01.npz"}}
    return TfliteTrainer(config.build(DeviceConfig, table, where="test", base=directory))


def task(directory: Path, **changes: Any) -> TrainingTask:
    whole = TrainingTask(
        training=Training(epochs=2),
        eligibility=Eligibility(),
        card=MODEL.card,
        model=directory / "digits.tflite",
        rng=np.random.default_rng(7),
        cancelled=lambda: False,
    )
    return replace(whole, **changes)


def bits(trained: Trained) -> dict[str, Any]:
    return asdict(trained) | {"delta": trained.delta.tobytes()}


@pytest.mark.long
def test_failed_call_is_retried_and_result_matches_local_training(server: FunctionServer) -> None:
    server.fail(503, "die", 429, "garbage")
    there, here = remote(server), local(server.data)
    assert bits(there.train(task(server.data))) == bits(here.train(task(server.data)))
    assert server.failures == 4
    assert there.evaluate(task(server.data)) == here.evaluate(task(server.data))
    assert there.prepare(MODEL.card) == here.prepare(MODEL.card)


def test_function_compares_with_the_release_like_local_training(server: FunctionServer, tmp_path: Path) -> None:
    (tmp_path / "release").write_bytes(zoo.load("digits", 2).data)
    job = replace(comparing(), model=server.data / "digits.tflite", release=tmp_path / "release")
    there, here = (job.work()(trainer, Signals()).comparison for trainer in (remote(server), local(server.data)))
    assert there is not None
    assert there == here


def without_evaluate(_: DeviceConfig) -> Fixed:
    return Fixed(training_jobs.trained())


@pytest.mark.long
def test_function_that_cannot_evaluate_trains_without_a_comparison(
    server: FunctionServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    function = TrainingFunction({}, secret=SECRET, trainer=f"{__name__}:without_evaluate")
    trainer = remote(server)
    monkeypatch.setattr(
        trainer, "_post", lambda body, limit: codec.decode(Reply, function.answer(SECRET, body)[2], limit=limit)
    )
    file = server.data / "digits.tflite"
    assert replace(comparing(), model=file, release=file).work()(trainer, Signals()).comparison is None


def test_function_returns_partial_work_when_the_time_budget_expires(server: FunctionServer) -> None:
    trained = remote(server).train(task(server.data, until=time.monotonic()))
    assert (trained.steps, trained.planned) == (1, 6)


@pytest.mark.parametrize(
    ("failures", "settings", "words"),
    [
        ((500, 502, 503), {"attempts": 3}, "failed 3 times: HTTP 503"),
        (("hang",), {"attempts": 1, "timeout": 0.5}, "exceeded faas.timeout|timed out"),
        ((413,), {}, "raise the platform's limit"),
        ((302,), {}, "HTTP 302.*check faas.url"),
    ],
)
def test_function_failure_declines_the_round_with_the_cause(
    server: FunctionServer, failures: tuple[object, ...], settings: dict[str, Any], words: str
) -> None:
    server.fail(*failures)
    with pytest.raises(TrainingDeclinedError, match=f"training_failed: .*({words})"):
        remote(server, **settings).train(task(server.data))
    server.fail()


def test_cancellation_does_not_wait_for_a_hung_function(server: FunctionServer) -> None:
    server.fail("hang")
    with pytest.raises(TrainingCancelledError):
        remote(server, timeout=3600).train(task(server.data, cancelled=lambda: server.failures == 1))


def test_remote_data_errors_keep_their_type_and_reason(server: FunctionServer) -> None:
    with pytest.raises(DataError, match=r"the function reported: .*d-02\.npz") as missing:
        remote(server, "d-02").prepare(MODEL.card)
    assert missing.value.problem is DataProblem.MISSING
    with pytest.raises(TrainingDeclinedError) as few:
        remote(server).train(task(server.data, eligibility=Eligibility(minimum_examples=100)))
    assert few.value.reason is DeclineReason.TOO_FEW_EXAMPLES


def test_secret_and_headers_are_read_for_each_call(server: FunctionServer, tmp_path: Path) -> None:
    secret, headers = tmp_path / "secret", tmp_path / "headers"
    secret.write_text("this is not the function's")
    headers.write_text("Authorization: Bearer token\n")
    trainer = remote(server, secret=str(secret), headers=str(headers))
    with pytest.raises(ConfigError, match=r"HTTP 401.*check faas\.secret"):
        trainer.prepare(MODEL.card)
    headers.write_text(f"X-FleetFed-Secret: {Path(server.settings['secret']).read_text()}")
    assert "42 training" in trainer.prepare(MODEL.card)
    with pytest.raises(ConfigError, match="refused"):
        remote(server, url=f"http://127.0.0.1:{free_port()}").prepare(MODEL.card)


@pytest.mark.parametrize(
    ("table", "words"),
    [
        ({"faas": {"url": "http://example.org", "secret": "s"}}, "https://"),
        ({"faas": {"url": "file:///etc/passwd", "secret": "s"}}, "https://"),
        ({"faas": {"url": "https://example.org:x", "secret": "s"}}, "url: Port"),
        (
            {"faas": {"url": "https://example.org", "secret": "s"}, "data": {"path": "x.npz"}},
            r"cannot be combined with \[data\]",
        ),
    ],
)
@pytest.mark.long
def test_invalid_faas_settings_raise_a_descriptive_error(table: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        config.build(DeviceConfig, DEVICE | table, where="device.toml")
