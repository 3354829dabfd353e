"""A scikit-learn app in the form of Flower's quickstart. Its arrays have no names."""

from __future__ import annotations

import warnings
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from sklearn.datasets import load_digits
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss

from fleetfed.device.training.flower import FlowerTrainer

RUN_CONFIG = {"iterations": 5}
app = ClientApp()


def initial_arrays() -> Any:
    return ArrayRecord([np.zeros((10, 64)), np.zeros(10)])


def _load(message: Message, context: Context) -> Any:
    model = LogisticRegression(max_iter=context.run_config["iterations"], warm_start=True)
    model.classes_ = np.arange(10)
    model.coef_, model.intercept_ = message.content["arrays"].to_numpy_ndarrays()
    x, y = load_digits(return_X_y=True)
    part = slice(context.node_config["partition-id"], None, context.node_config["num-partitions"])
    return model, x[part] / 16, y[part]


@app.train()
def train(message: Message, context: Context) -> Message:
    model, x, y = _load(message, context)
    with warnings.catch_warnings(action="ignore"):
        model.fit(x[100:], y[100:])
    metrics = {"num-examples": len(y) - 100, "train_logloss": log_loss(y[100:], model.predict_proba(x[100:]))}
    content = {"arrays": ArrayRecord([model.coef_, model.intercept_]), "metrics": MetricRecord(metrics)}
    return Message(RecordDict(content), reply_to=message)


@app.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    model, x, y = _load(message, context)
    loss = log_loss(y[:100], model.predict_proba(x[:100]), labels=model.classes_)
    metrics = {"num-examples": 100, "test_logloss": loss, "accuracy": model.score(x[:100], y[:100])}
    return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)


def trainer(config: Any) -> FlowerTrainer:
    node_config = {"partition-id": config.data.seed - 1, "num-partitions": 2}
    return FlowerTrainer(app, node_config=node_config, run_config=RUN_CONFIG)
