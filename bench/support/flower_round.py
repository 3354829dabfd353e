"""FedAvg rounds without training on Flower's legacy gRPC stream, its fastest transport: no TLS, signatures or disk.

`overhead.py` runs this in Flower's environment. The server and each client are processes, and a client returns the
model plus noise, as in `noop_device.py`. Prints one line of JSON, with the seconds from each round's start to the next.
"""

from __future__ import annotations

import argparse
import itertools
import json
import logging
import multiprocessing
import os
import socket
import time
from importlib.metadata import version
from typing import Any

os.environ |= {"FLWR_TELEMETRY_ENABLED": "0", "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}

import numpy as np
from flwr.client import NumPyClient
from flwr.common import ndarrays_to_parameters
from flwr.compat.client.app import start_client
from flwr.compat.server.app import start_server
from flwr.server import ServerConfig
from flwr.server.strategy import FedAvg

logging.getLogger("flwr").setLevel(logging.ERROR)


class Noise(NumPyClient):  # type: ignore[misc]
    def __init__(self) -> None:
        self._rng = np.random.default_rng()

    def fit(self, parameters: list[Any], config: Any) -> tuple[list[Any], int, dict[str, Any]]:
        noise = (self._rng.standard_normal(each.size, dtype=np.float32) * np.float32(1e-3) for each in parameters)
        return [each + delta for each, delta in zip(parameters, noise, strict=True)], 100, {}


def client(address: str) -> None:
    start_client(server_address=address, client=Noise().to_client(), insecure=True, max_retries=None)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("clients", "rounds", "parameters"):
        parser.add_argument(name, type=int)
    options = parser.parse_args()
    with socket.create_server(("127.0.0.1", 0)) as unused:
        address = f"127.0.0.1:{unused.getsockname()[1]}"
    started: list[float] = []
    answers: list[int] = []
    tenth = options.parameters // 10
    model = np.split(np.random.default_rng(0).normal(0, 0.05, options.parameters).astype(np.float32), [-tenth])
    strategy = FedAvg(
        fraction_evaluate=0.0,
        min_fit_clients=options.clients,
        min_available_clients=options.clients,
        initial_parameters=ndarrays_to_parameters(model),
        on_fit_config_fn=lambda _: started.append(time.monotonic()) or {},  # type: ignore[func-returns-value]
        fit_metrics_aggregation_fn=lambda each: answers.append(len(each)) or {},  # type: ignore[func-returns-value]
    )
    for _ in range(options.clients):
        multiprocessing.get_context("spawn").Process(target=client, args=(address,), daemon=True).start()
    start_server(server_address=address, config=ServerConfig(num_rounds=options.rounds), strategy=strategy)
    assert answers == [options.clients] * options.rounds, "a client was left out"
    print(json.dumps({"version": version("flwr"), "seconds": [b - a for a, b in itertools.pairwise(started)]}))


if __name__ == "__main__":
    main()
