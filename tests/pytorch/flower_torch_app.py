"""A PyTorch app in the form of Flower's quickstart. It exchanges a whole ``state_dict``, with batch statistics."""

from __future__ import annotations

from typing import Any

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from torch.nn import functional

from fleetfed.device.training.flower import FlowerTrainer
from tests.pytorch.nets import cnn, digits

CONFIG, RUN_CONFIG = {"lr": 0.05}, {"batch-size": 32}
app = ClientApp()


def initial_arrays() -> Any:
    torch.manual_seed(1)
    return ArrayRecord(cnn(0).state_dict())


def _load(message: Message, context: Context) -> Any:
    net = cnn(0)
    net.load_state_dict(message.content["arrays"].to_torch_state_dict())
    x, y = digits()
    part = slice(context.node_config["partition-id"], None, context.node_config["num-partitions"])
    return net, torch.tensor(x[part]), torch.tensor(y[part]).long()


@app.train()
def train(message: Message, context: Context) -> Message:
    net, x, y = _load(message, context)
    optimizer = torch.optim.SGD(net.parameters(), message.content["config"]["lr"])
    size = context.run_config["batch-size"]
    for inputs, labels in zip(x[100:].split(size), y[100:].split(size), strict=True):
        optimizer.zero_grad()
        loss = functional.cross_entropy(net(inputs), labels)
        loss.backward()
        optimizer.step()
    metrics = MetricRecord({"train_loss": loss.item(), "num-examples": len(y) - 100})
    return Message(RecordDict({"arrays": ArrayRecord(net.state_dict()), "metrics": metrics}), reply_to=message)


@app.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    net, x, y = _load(message, context)
    scores = net.eval()(x[:100])
    metrics = {
        "eval_loss": functional.cross_entropy(scores, y[:100]).item(),
        "eval_acc": (scores.argmax(1) == y[:100]).float().mean().item(),
        "num-examples": 100,
    }
    return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)


def trainer(config: Any) -> FlowerTrainer:
    node_config = {"partition-id": config.data.seed - 1, "num-partitions": 2}
    return FlowerTrainer(app, CONFIG, node_config=node_config, run_config=RUN_CONFIG)
