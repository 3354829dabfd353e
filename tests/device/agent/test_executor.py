"""What the device's instructions do to its trainer and its privacy ledger, on a real broker."""

from __future__ import annotations

import dataclasses
import threading
import time
from typing import Any

import pytest
from fleetfed_testing.device_site import CARD, Site
from fleetfed_testing.training_jobs import Fixed, trained

from fleetfed.device.training.trainer import Trained, TrainingDeclinedError, TrainingTask
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire.analytics import StatisticsQuery
from fleetfed.shared.wire.messages import DeclineReason, Eligibility, Mode, Outcome, Quantization, Training, TrainingFor
from fleetfed.shared.wire.privacy import Mechanism, Privacy


def noisy_plan() -> dict[str, Any]:
    noisy = Privacy(
        mechanism=Mechanism.COORDINATOR,
        clip=100.0,
        noise_multiplier=1.0,
        max_participations=1,
        epsilon=10.0,
        delta=1e-6,
    )
    quantization = Quantization(bits=4, lane_bits=16, clips=(0.05,) * len(CARD.tensors), weight_cap=1)
    return {"privacy": noisy, "quantization": quantization}


class Recording(Fixed):
    """Keeps the tasks that it is given."""

    def __init__(self) -> None:
        super().__init__(trained())
        self.tasks: list[TrainingTask] = []

    def train(self, task: TrainingTask) -> Trained:
        self.tasks.append(task)
        return super().train(task)


@pytest.mark.long
def test_trainer_gets_the_plans_settings_for_the_devices_labels(site: Site) -> None:
    trainer = Recording()
    site.thread(text='[data]\npath = "data.npz"\n[labels]\nclass = "pi3"', trainer=trainer)
    site.publish_model()
    site.next_plan(training=Training(epochs=3), training_for=(TrainingFor(labels={"class": "pi3"}, epochs=1),))
    site.update()
    assert [task.training.epochs for task in trainer.tasks] == [1]


@pytest.mark.long
def test_trainer_learns_that_its_earlier_update_was_counted(site: Site) -> None:
    trainer = Recording()
    site.thread(trainer=trainer)
    site.publish_model()
    site.next_plan()
    site.wait_status(lambda s: s["rounds"][-1]["outcome"] == "accepted")
    site.next_plan()
    site.update(2)
    assert [task.counted for task in trainer.tasks] == [(), (1,)]


@pytest.mark.long
def test_device_with_a_privacy_floor_hides_a_diverged_training_in_a_secure_round(site: Site) -> None:
    floor = '[policy]\nsame_work = false\n[policy.privacy]\nmax_epsilon = 10.0\nmechanisms = ["coordinator"]'
    diverging = Fixed(TrainingDeclinedError(DeclineReason.DIVERGED, "the loss is nan"))
    site.thread(text=f'[data]\npath = "data.npz"\n{floor}', trainer=diverging)
    site.publish_model()
    plan, plan_hash = site.next_plan(mode=Mode.SECURE, secure=site.fleet.secure(minimum_cohort=5), **noisy_plan())
    site.gateway.publish_cosign(plan, plan_hash)
    site.gateway.wait(lambda: site.gateway.updates or site.gateway.declines)
    assert site.gateway.declines == []


@pytest.mark.long
def test_decline_of_a_dp_round_omits_the_example_count(site: Site) -> None:
    site.thread()
    site.publish_model()
    eligibility = Eligibility(minimum_examples=100_000)
    for number, more in enumerate(({}, noisy_plan()), 1):
        site.next_plan(eligibility=eligibility, **more)
        site.gateway.wait(lambda: len(site.gateway.declines) == number)  # noqa: B023
    (_, plain), (_, noisy) = site.gateway.declines
    assert noisy.reason is plain.reason is DeclineReason.TOO_FEW_EXAMPLES
    assert "need 100000" in plain.detail
    assert noisy.detail == ""
    # The device's own people may know.
    assert (
        "need 100000"
        in site.wait_status(lambda s: len(s["rounds"]) == 2 and "detail" in s["rounds"][1])["rounds"][1]["detail"]
    )


@pytest.mark.long
def test_the_owners_floor_applies_to_plans_statistics_and_the_ledger(site: Site) -> None:
    floor = '[policy]\nmodes = ["plain"]\nsame_work = false\n'
    floor += '[policy.privacy]\nmax_epsilon = 6.0\nmechanisms = ["coordinator"]'
    site.thread(text=f'[data]\npath = "data.npz"\n{floor}')
    site.publish_model()
    site.next_plan(purpose=StatisticsQuery())
    site.gateway.wait(lambda: site.gateway.declines)
    # Each of these plans is within the owner's epsilon, but two together are not.
    noisy = noisy_plan()
    noisy["privacy"] = dataclasses.replace(noisy["privacy"], epsilon=6.0)
    site.next_plan(**noisy)
    site.update()
    noisy["privacy"] = dataclasses.replace(noisy["privacy"], max_participations=2, noise_multiplier=1.25)
    site.next_plan(**noisy)
    site.gateway.wait(lambda: len(site.gateway.declines) == 2)
    assert [decline.detail for _, decline in site.gateway.declines] == [
        "below_policy: by the owner's [policy] in device.toml, the plan has no differential privacy",
        "another round would exceed the policy's epsilon 6",
    ]


@pytest.mark.long
def test_the_owners_policy_also_limits_what_a_decline_reveals(site: Site) -> None:
    site.thread(text='[data]\npath = "data.npz"\n[policy]\nmodes = ["plain"]\nminimum_examples = 1000')
    site.publish_model()
    site.next_plan(eligibility=Eligibility(minimum_examples=1000), quantization=noisy_plan()["quantization"])
    site.gateway.wait(lambda: site.gateway.declines)
    _, decline = site.gateway.declines[0]
    assert (decline.reason, decline.detail) == (DeclineReason.TOO_FEW_EXAMPLES, "")


@pytest.mark.long
def test_device_declines_dp_rounds_after_its_privacy_budget_is_exhausted(site: Site) -> None:
    wanted = noisy_plan()
    stop = site.thread()
    site.publish_model()
    site.next_plan(**wanted)
    site.update()
    status = site.wait_status(lambda s: s["rounds"][-1]["outcome"] == "accepted")
    spent = {"epsilon": 4.888, "delta": 1e-6}
    assert status["privacy"] == {"participations": 1, "most": 1, "left": 0, "last_round": 1, **spent}
    stop()
    site.thread()
    site.next_plan(**wanted)
    site.gateway.wait(lambda: site.gateway.declines)
    _, decline = site.gateway.declines[0]
    assert (decline.reason, decline.detail) == (
        DeclineReason.PRIVACY_BUDGET,
        "the device has used 1 of 1 participations",
    )
    site.next_plan()
    assert site.update(2)[0].fields.round == 3
    assert site.gateway.presence["d-1"].work_time == 0, "it tells how many examples there are"


@pytest.mark.long
def test_the_end_of_the_round_stops_training(site: Site) -> None:
    began, cancelled = threading.Event(), threading.Event()

    class Endless:
        def prepare(self, card: ModelCard) -> str:
            return ""

        def train(self, task: Any) -> Trained:
            began.set()
            while not task.cancelled():
                time.sleep(0.005)
            cancelled.set()
            raise RuntimeError("nobody listens")

    site.thread(trainer=Endless())
    site.publish_model()
    plan, plan_hash = site.next_plan()
    site.gateway.wait(began.is_set)
    site.gateway.end_round(plan.round, plan_hash, Outcome.ABORTED)
    site.gateway.wait(cancelled.is_set)
    site.wait_status(lambda s: s["rounds"][0]["outcome"] == "cancelled")
    assert site.gateway.updates == []


@pytest.mark.long
def test_diverged_or_failed_training_declines_the_round(site: Site) -> None:
    site.thread()
    site.publish_model()
    site.next_plan(training=Training(learning_rate=1000.0, epochs=30, proximal=1.0))
    site.gateway.wait(lambda: site.gateway.declines)
    _, decline = site.gateway.declines[0]
    assert decline.reason is DeclineReason.DIVERGED
    site.next_plan(dimension=CARD.parameters - 1)
    site.gateway.wait(lambda: len(site.gateway.declines) == 2)
    assert site.gateway.declines[1][1].reason is DeclineReason.TRAINING_FAILED
    site.wait_status(lambda s: [r["outcome"] for r in s["rounds"]] == ["declined:diverged", "declined:training_failed"])
