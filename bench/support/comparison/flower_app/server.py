"""Run FedAvg with SecAgg+. The shares and their threshold are those of Flower's example for five nodes."""

from __future__ import annotations

from collections.abc import Sized

import numpy as np
from flwr.app import Context
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.server.workflow.constant import MAIN_PARAMS_RECORD
from flwr.serverapp import Grid, ServerApp


def main(grid: Grid, context: Context) -> None:
    config = context.run_config
    devices = config["devices"]
    rounds = config["rounds"]
    counts: list[int] = []

    def count_results(results: Sized) -> dict[str, float]:
        counts.append(len(results))
        return {}

    strategy = FedAvg(
        fraction_evaluate=0.0,
        min_fit_clients=devices,
        min_available_clients=devices,
        initial_parameters=ndarrays_to_parameters([np.load(config["initial-weights"])]),
        fit_metrics_aggregation_fn=count_results,
    )
    legacy = LegacyContext(context=context, config=ServerConfig(num_rounds=rounds), strategy=strategy)
    workflow = DefaultWorkflow(fit_workflow=SecAggPlusWorkflow(num_shares=3, reconstruction_threshold=2))
    workflow(grid, legacy)
    if counts != [devices] * rounds:
        raise RuntimeError(f"expected {rounds} rounds of {devices} devices, but Flower counted {counts}")
    (weights,) = legacy.state.array_records[MAIN_PARAMS_RECORD].values()
    with open(config["final-weights"], "wb") as file:
        # The array is already serialized in NumPy's file format.
        file.write(weights.data)


app = ServerApp()
app.main()(main)
