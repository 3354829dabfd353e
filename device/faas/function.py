"""The FaaS function that handles training requests on Google Cloud Functions, OpenFaaS or OpenWhisk."""

from __future__ import annotations

import base64
import hmac
import logging
import tempfile
import time
from collections.abc import Mapping
from dataclasses import fields, replace
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.purposes.evaluate import evaluate_model
from fleetfed.device.training.faas_messages import (
    CONTENT_TYPE,
    MAX_REPLY_TEXT_CHARS,
    SECRET_HEADER,
    Action,
    Call,
    Figures,
    Reply,
    check_secret,
    unpack_rng,
)
from fleetfed.device.training.factory import make_trainer
from fleetfed.device.training.trainer import NoEvaluateMethodError, TrainingDeclinedError, TrainingTask
from fleetfed.shared.config import build
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError, DataError, DataProblem, LocalProtocolError, RemoteProtocolError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.topics import check_id

_log = logging.getLogger(__name__)

_MAX_CALL_BYTES: Final = limits.MAX_BLOB_BYTES + limits.MIB
_TEXT_CONTENT_TYPE: Final = "text/plain"


class TrainingFunction:
    """Answers the calls of devices that have a ``[faas]`` table. It keeps no state between calls.

    Args:
        data: a ``[data]`` table; ``{device}`` in a path is replaced by the id of the device that calls.
        secret: the content of the devices' ``faas.secret``. Anyone who has it can read the unmasked updates.
        trainer: ``module:factory`` of a custom trainer to use instead of TFLite.

    Raises:
        ConfigError: a setting is wrong.

    Examples:
        This is the ``main.py`` of a Google Cloud Function with the entry point ``train``.

        >>> import os
        >>> from fleetfed.device import TrainingFunction
        >>> function = TrainingFunction({"path": "data/{device}.npz"}, secret=os.environ["FLEETFED_SECRET"])
        >>> def train(request):
        ...     return function.flask(request)
    """

    def __init__(self, data: Mapping[str, Any], *, secret: str, trainer: str = "") -> None:
        self._data = build(DataConfig, dict(data), where="TrainingFunction: data")
        self._secret = check_secret(secret, where="TrainingFunction").encode()
        self._trainer = trainer

    def flask(self, request: Any) -> tuple[bytes, int, dict[str, str]]:
        """Answer a request of Flask, as Google Cloud Functions and ``functions-framework`` pass it."""
        status, kind, body = self.answer(request.headers.get(SECRET_HEADER, ""), request.get_data())
        return body, status, {"Content-Type": kind}

    def openfaas(self, event: Any) -> dict[str, Any]:
        """Answer an event of OpenFaaS's template ``python3-http-debian``."""
        status, kind, body = self.answer(event.headers.get(SECRET_HEADER, ""), event.body)
        # The template leaves a body as bytes only if the header has exactly this spelling.
        headers = {"Content-type": kind}
        return {"statusCode": status, "headers": headers, "body": body.decode() if kind == _TEXT_CONTENT_TYPE else body}

    def openwhisk(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Answer the arguments of a raw web action of OpenWhisk, which has binary bodies in base64."""
        try:
            call = base64.b64decode(arguments.get("__ow_body", ""))
        except ValueError:
            call = b""
        status, kind, body = self.answer(arguments.get("__ow_headers", {}).get(SECRET_HEADER, ""), call)
        text = (body if kind == _TEXT_CONTENT_TYPE else base64.b64encode(body)).decode()
        return {"statusCode": status, "headers": {"Content-Type": kind}, "body": text}

    def answer(self, secret: str, body: bytes) -> tuple[int, str, bytes]:
        """Answer a POST on any platform; return the HTTP status, the content type and the body.

        Args:
            secret: the value of the header ``X-FleetFed-Secret``.
            body: the request body.
        """
        began = time.monotonic()
        if not hmac.compare_digest(secret.encode(errors="replace"), self._secret):
            return int(HTTPStatus.UNAUTHORIZED), _TEXT_CONTENT_TYPE, b"the secret is missing or wrong"
        try:
            call = codec.decode(Call, body, limit=_MAX_CALL_BYTES)
            card = ModelCard.decode(call.card)
            # Validate the id, because it is inserted into a file path.
            check_id(call.device)
        except (RemoteProtocolError, LocalProtocolError) as error:
            return (
                int(HTTPStatus.BAD_REQUEST),
                _TEXT_CONTENT_TYPE,
                f"the request is not a valid call from a device: {error}".encode(),
            )
        try:
            with tempfile.TemporaryDirectory(prefix="fleetfed-") as directory:
                reply = self._reply(call, card, Path(directory), until=began + call.seconds)
        except TrainingDeclinedError as error:
            lacks_evaluate = isinstance(error, NoEvaluateMethodError)
            reply = Reply(figures=Figures(), declined=error.reason, lacks_evaluate=lacks_evaluate, text=error.detail)
        except ConfigError as error:
            _log.warning("%s: %s", call.device, error)
            problem = error.problem if isinstance(error, DataError) else DataProblem.UNREADABLE
            reply = Reply(figures=Figures(), problem=problem, text=str(error))
        return int(HTTPStatus.OK), CONTENT_TYPE, codec.encode(replace(reply, text=reply.text[:MAX_REPLY_TEXT_CHARS]))

    def _reply(self, call: Call, card: ModelCard, directory: Path, *, until: float) -> Reply:
        path, labels = (
            template and Path(str(template).replace("{device}", call.device))
            for template in (self._data.path, self._data.labels)
        )
        config = DeviceConfig(
            identity=directory / call.device,
            state=directory,
            broker=DeviceEndpoint(host="none"),
            data=replace(self._data, path=path, labels=labels),
            trainer=self._trainer,
        )
        trainer = make_trainer(config)
        if call.action is Action.PREPARE:
            return Reply(figures=Figures(), text=trainer.prepare(card))
        model = directory / f"model{card.suffix}"
        model.write_bytes(call.model)
        task = TrainingTask(
            training=call.training,
            eligibility=call.eligibility,
            card=card,
            model=model,
            rng=unpack_rng(call.rng),
            cancelled=lambda: False,
            since=call.since,
            until=until,
            time_is_up=lambda needed: time.monotonic() + needed >= until,
        )
        if call.action is Action.EVALUATE:
            evaluated = evaluate_model(trainer, task)
            examples = int(evaluated.examples)
            score = float(evaluated.score)
            loss = float(evaluated.loss)
            return Reply(figures=Figures(holdout_examples=examples, holdout_score=score, holdout_loss=loss))
        trained = trainer.train(task)
        numbers: dict[str, Any] = {
            figure.name: _to_python_number(getattr(trained, figure.name)) for figure in fields(Figures)
        }
        return Reply(figures=Figures(**numbers), delta=trained.delta.astype("<f4").tobytes())


def _to_python_number(number: Any) -> Any:
    """Convert a NumPy number to a Python one, because msgpack does not accept it."""
    return number.item() if hasattr(number, "item") else number
