"""Train on a node's examples, and let SecAgg+ mask the result. The weights travel as one flat array."""

from __future__ import annotations

from typing import Any

import numpy as np
from flwr.app import Context
from flwr.client import Client, NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from numpy.typing import NDArray

Arrays = list[NDArray[Any]]


class Device(NumPyClient):  # type: ignore[misc]  # Flower is not in the development environment.
    def __init__(self, context: Context) -> None:
        self._config = context.run_config
        self._data = context.node_config["data"]

    def fit(self, parameters: Arrays, config: object) -> tuple[Arrays, int, dict[str, float]]:
        # Imported late: Flower starts a process for each of a round's four messages, and only one of them trains.
        from bench.support.comparison.flower_app import trainer

        with np.load(self._data) as data:
            x = data["x"]
            y = data["y"]
        weights = trainer.train(parameters[0].astype(np.float32, copy=False), x, y, self._config)
        return [weights], len(x), {}


def client_fn(context: Context) -> Client:
    return Device(context).to_client()


app = ClientApp(client_fn=client_fn, mods=[secaggplus_mod])
