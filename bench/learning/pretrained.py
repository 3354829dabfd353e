"""Fine-tune two pretrained networks, beside a float32 FedAvg in plain PyTorch.

- `lora`: distilgpt2 with LoRA learns Python's reference manual in sequences of 16 tokens. The score is the test loss.
- `head`: ResNet-18 with a new head learns MNIST. The score is the test accuracy in percent.

Five devices hold equally many examples. The control uses `torch.optim` and Hugging Face's own loss, and no FleetFed
code. Both sides shuffle differently, so the control runs with two seeds. Bytes are per device, without headers.
The control is plain FedAvg, so FleetFed sets ``server="fedavg"`` and ``cooldown=0``. For LoRA, it also chooses SGD, as
the guide does. All else is default.

    .venv-torch/bin/python -m bench.learning.pretrained mnist.npz
"""

from __future__ import annotations

import argparse
import copy
import sys
from pathlib import Path
from pydoc_data.topics import topics
from statistics import fmean
from typing import Any

import peft
import timm
import torch
import transformers
from torch.nn import functional
from torch.utils.data import DataLoader, StackDataset, Subset

import fleetfed
from bench.support import mnist

DEVICES = 5
GPT = "distilbert/distilgpt2"


def lora() -> Any:
    base = transformers.AutoModelForCausalLM.from_pretrained(GPT)
    return peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", lora_alpha=32, fan_in_fan_out=True))


def head() -> Any:
    model = timm.create_model("hf_hub:timm/resnet18.a1_in1k", pretrained=True, num_classes=10).requires_grad_(False)
    model.get_classifier().requires_grad_()
    return model


def manual() -> Any:
    text = " ".join(topics["specialnames"].split())
    tokens = torch.tensor(transformers.AutoTokenizer.from_pretrained(GPT)(text, verbose=False).input_ids)
    rows = tokens.unfold(0, 16, 16)[torch.randperm(len(tokens) // 16)]
    return StackDataset(input_ids=rows, labels=rows)


def images(path: Path) -> Any:
    data = mnist.load(path, "test")
    x = functional.interpolate(torch.tensor(data.x[:2000]).movedim(-1, 1), 40, mode="bilinear")
    return StackDataset(image=x.expand(-1, 3, -1, -1), labels=torch.tensor(data.y[:2000]).long())


def loss_of(model: Any, batch: dict[str, Any]) -> Any:
    return functional.cross_entropy(model(batch["image"]), batch["labels"]) if "image" in batch else model(**batch).loss


def score(model: Any, test: Any) -> float:
    (batch,) = DataLoader(test, len(test))
    with torch.no_grad():
        if "image" in batch:
            return 100 * float((model.eval()(batch["image"]).argmax(1) == batch["labels"]).float().mean())
        return float(loss_of(model.eval(), batch))


def control(model: Any, loaders: list[Any], rounds: int, seed: int) -> Any:
    """Return a copy of the model after FedAvg."""
    torch.manual_seed(seed)
    model = copy.deepcopy(model).train()
    for layer in model.modules():
        if isinstance(layer, torch.nn.BatchNorm2d):
            layer.eval()
    weights = [each for each in model.parameters() if each.requires_grad]
    mean = torch.nn.utils.parameters_to_vector(weights).detach()
    for _ in range(rounds):
        trained = []
        for loader in loaders:
            torch.nn.utils.vector_to_parameters(mean.clone(), weights)
            optimizer = torch.optim.SGD(weights, lr=0.05, momentum=0.9)
            for batch in loader:
                optimizer.zero_grad()
                loss_of(model, batch).backward()
                optimizer.step()
            trained.append(torch.nn.utils.parameters_to_vector(weights).detach())
        mean = torch.stack(trained).mean(0)
    torch.nn.utils.vector_to_parameters(mean, weights)
    return model


def compare(name: str, model: Any, data: Any, *, examples: int, batch: int, rounds: int) -> bool:
    """Print a row, and return whether FleetFed achieves at least 95 % of the weaker control's improvement."""
    parts = [Subset(data, range(at * examples, (at + 1) * examples)) for at in range(DEVICES)]
    loaders = [DataLoader(part, batch, shuffle=True) for part in parts]
    test = Subset(data, range(DEVICES * examples, 2 * DEVICES * examples))
    first, exact = score(model, test), [score(control(model, loaders, rounds, seed), test) for seed in (1, 2)]
    settings: dict[str, Any] = {"optimizer": "sgd"} if name == "lora" else {}
    run = fleetfed.simulate(model, loaders, rounds, holdout=0, server="fedavg", cooldown=0, progress=False, **settings)
    ours = score(run.to_torch(model), test)
    base = sum(each.nbytes for each in model.parameters() if not each.requires_grad)
    up, down = (fmean(row[key] for row in run.history) / DEVICES for key in ("bytes_up", "bytes_down"))
    scores, sizes = (first, *exact, ours), (base, len(run.model), up, down)
    print(name, *(f"{each:10.4g}" for each in scores), *(f"{each:10.0f}" for each in sizes), flush=True)
    return max((ours - first) / (each - first) for each in exact) >= 0.95


def main() -> int:
    """Print a row for each task. Exit with 1 if FleetFed learns less than the control in any."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mnist", type=Path, nargs="?", help="MNIST as an .npz file; only the task head needs it")
    parser.add_argument("--tasks", nargs="+", choices=["lora", "head"], default=["lora", "head"])
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    if "head" in options.tasks and options.mnist is None:
        parser.error("the task head needs the path of MNIST. Pass it, or use --tasks lora")
    columns = ("initial", "float32", "float32", "FleetFed", "base B", "file B", "update B", "patch B")
    print("task", *(f"{name:>10}" for name in columns))
    learned = True
    for name in options.tasks:
        torch.manual_seed(0)
        if name == "lora":
            learned &= compare(name, lora(), manual(), examples=12, batch=4, rounds=options.rounds)
        else:
            learned &= compare(name, head(), images(options.mnist), examples=96, batch=8, rounds=options.rounds)
    return int(not learned)


if __name__ == "__main__":
    sys.exit(main())
