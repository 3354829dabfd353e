"""The training process is real here: it hangs, crashes and is killed, and the device goes on."""

from __future__ import annotations

import os
import pickle
import signal
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from fleetfed_testing.device_site import CARD, Site, end, next_version
from fleetfed_testing.small_models import manifest_of, plan_for, small_model
from fleetfed_testing.waiting import wait_until

from fleetfed.device import config, worker
from fleetfed.device.cli import main
from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.training import supervisor
from fleetfed.device.training.child import Heartbeat, Raised, UserCodeError
from fleetfed.device.training.supervisor import ProcessFailedError, ProcessSlot, TrainerProcess, _HangDetector
from fleetfed.device.training.trainer import Signals, TrainingCancelledError
from fleetfed.device.training.work import CheckData, Train
from fleetfed.shared import clock
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.wire.messages import DeclineReason, MemberState, Outcome

SENSOR = """
import ctypes, os, re, signal, time
from pathlib import Path
import numpy as np

HERE = Path(__file__).parent

def read():
    (HERE / "pid.new").write_text(str(os.getpid()))
    (HERE / "pid.new").replace(HERE / "pid")
    if (HERE / "fault").exists():
        fault = (HERE / "fault").read_text()
        (HERE / "began").touch()
        exec(fault)
    with np.load(HERE / "data.npz") as arrays:
        return arrays["x"], arrays["y"]

class Trainer:
    def __init__(self, settings): pass
    def train(self, task): pass
    def prepare(self, card): exec((HERE / "fault").read_text())
"""
SETTINGS = '[data]\nfunction = "faulty_sensor:read"'
SEGFAULT = "ctypes.string_at(0)"
HOLDS_THE_GIL = "re.match('(a+)+$', 'a' * 99 + 'b')"


def is_alive(pid: int) -> bool:
    """A process that nobody has waited for yet is not alive."""
    try:
        os.kill(pid, 0)
        return sys.platform != "linux" or "zombie" not in Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return False


@pytest.fixture
def sensor(tmp_path: Path) -> Path:
    """The directory of a data function that runs the code in the file ``fault``, if there is one."""
    (tmp_path / "faulty_sensor.py").write_text(SENSOR)
    return tmp_path


@pytest.fixture
def process(sensor: Path) -> Iterator[TrainerProcess]:
    settings = DeviceConfig(
        identity=sensor, state=sensor, broker=DeviceEndpoint(host="none"), trainer="faulty_sensor:Trainer"
    )
    with closing(TrainerProcess(settings, sensor)) as trainer:
        yield trainer


@pytest.mark.parametrize(
    ("fault", "reason", "words"),
    [
        ("os.kill(os.getpid(), signal.SIGKILL)", DeclineReason.OUT_OF_MEMORY, "OOM killer"),
        ("bytearray(1 << 62)", DeclineReason.OUT_OF_MEMORY, "could not allocate"),
        ("os.fork() or time.sleep(600); os._exit(7)", DeclineReason.TRAINING_CRASHED, "exited with status 7"),
    ],
)
@pytest.mark.long
def test_each_training_process_failure_maps_to_its_reason(
    process: TrainerProcess, sensor: Path, fault: str, reason: DeclineReason, words: str
) -> None:
    (sensor / "fault").write_text(fault)
    with pytest.raises(ProcessFailedError, match=words) as raised:
        process.run(CheckData(CARD), Signals())
    assert raised.value.reason is reason


@pytest.mark.long
def test_training_process_survives_errors_is_reused_and_exits_when_idle(
    process: TrainerProcess, sensor: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def pid() -> int:
        with pytest.raises(UserCodeError, match="KeyError") as raised:
            process.run(CheckData(CARD), Signals())
        return int(str(raised.value).split()[-1])

    (sensor / "fault").write_text("raise KeyError(os.getpid())")
    others = clock.processor_seconds() - time.process_time()
    first = pid()
    assert clock.processor_seconds() - time.process_time() > others + 0.01, "its processor time is the device's"
    monkeypatch.setattr(supervisor, "IDLE_TIMEOUT_SECONDS", 0.01)
    assert pid() == first != os.getpid()
    wait_until(lambda: not is_alive(first))
    assert pid() != first


def test_a_reply_cannot_run_code_in_the_device(process: TrainerProcess, sensor: Path) -> None:
    (sensor / "fault").write_text(
        "from fleetfed.shared.errors import ConfigError\n"
        "class Trap:\n    def __reduce__(self): return os.mkdir, (str(HERE / 'trapped'),)\n"
        "raise ConfigError(Trap())"
    )
    with pytest.raises(UserCodeError, match="mkdir"):
        process.run(CheckData(CARD), Signals())
    assert not (sensor / "trapped").exists()


@pytest.mark.parametrize(
    ("steps", "processor", "cancelled", "killed_after"),
    [
        pytest.param(0, 0.0, False, 121, id="blocked"),
        pytest.param(0, 1.0, False, None, id="one long computation"),
        pytest.param(1, 0.0, False, None, id="a slow sensor that yields batches"),
        pytest.param(0, 1.0, True, 21, id="an endless loop after the round"),
        pytest.param(1, 1.0, True, 601, id="a trainer that ignores the end of the round"),
    ],
)
def test_hang_detection_distinguishes_slow_progress_from_a_hang(
    steps: int, processor: float, cancelled: bool, killed_after: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0
    monkeypatch.setattr(supervisor, "time", type("Clock", (), {"monotonic": lambda: now}))
    watch = _HangDetector(120, 20)
    for now in range(1, 4000):  # noqa: B007 - the clock reads it
        watch.on_heartbeat(Heartbeat(), Heartbeat(steps, processor))
        if watch.find_hang(cancelled=cancelled):
            break
    assert now == (killed_after or 3999)


@pytest.mark.parametrize("cancelled", [False, True])
def test_a_frozen_device_does_not_blame_its_trainer(cancelled: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0
    monkeypatch.setattr(supervisor, "time", type("Clock", (), {"monotonic": lambda: now}))
    watch = _HangDetector(120, 20)
    for now in range(135, 400):  # noqa: B007 - the clock reads it
        if watch.find_hang(cancelled=cancelled):
            break
    assert now == 135 + (21 if cancelled else 121)


def start(site: Site) -> None:
    site.thread(text=SETTINGS, trainer=TrainerProcess(config.load(site.settings(SETTINGS)), site.directory))
    site.publish_model()
    site.wait_status(lambda s: s["release"]["version"] == 1)


@pytest.mark.slow
@pytest.mark.smoke
def test_hung_training_loses_one_round_and_is_reported_in_presence(
    site: Site, sensor: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    start(site)
    (sensor / "fault").write_text("time.sleep(10**6)")
    monkeypatch.setattr(supervisor, "CANCEL_TIMEOUT_SECONDS", 0.1)
    plan, plan_hash = site.next_plan()
    site.gateway.wait((sensor / "began").exists)
    (sensor / "fault").unlink()
    site.gateway.end_round(plan.round, plan_hash, Outcome.ABORTED)
    site.gateway.wait(lambda: site.gateway.presence["d-1"].failure)
    presence = site.gateway.presence["d-1"]
    assert (presence.state, presence.failure, presence.failure_round) == (MemberState.READY, "training_hung", 1)
    assert "faulty_sensor.py" in caplog.text, "the log says where it hung"
    site.next_plan()
    assert site.update()[0].fields.round == 2
    assert site.status["rounds"][0]["outcome"] == "cancelled:training_hung"


@pytest.mark.slow
@pytest.mark.smoke
def test_repeated_crashes_make_a_device_not_ready_while_releases_continue(
    site: Site, sensor: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker, "RETRY_SECONDS", 0.2)
    gateway = site.gateway
    start(site)
    (sensor / "fault").write_text(SEGFAULT)
    for number in range(1, worker.MAX_CONSECUTIVE_FAILURES + 1):
        assert gateway.presence["d-1"].state is MemberState.READY
        site.next_plan()
        gateway.wait(lambda: len(gateway.declines) == number)  # noqa: B023
    assert {decline.reason for _, decline in gateway.declines} == {DeclineReason.TRAINING_CRASHED}
    assert "Segmentation fault" in gateway.declines[0][1].detail
    gateway.wait(lambda: gateway.presence["d-1"].state is MemberState.NOT_READY)
    assert gateway.presence["d-1"].problem == "training_crashed"
    manifest, blobs, _ = next_version(site, 0.01)
    gateway.publish_model(manifest, blobs, missing=frozenset())
    site.wait_status(lambda s: s["release"]["version"] == 2)
    healthy = ["status", "--config", str(site.settings(SETTINGS)), "--healthy"]
    assert main(healthy) == 1
    (sensor / "fault").unlink()
    # No round is open: the device finds out by itself.
    gateway.wait(lambda: gateway.presence["d-1"].state is MemberState.READY)
    site.wait_status(lambda s: not s["not_ready_reason"])
    assert main(healthy) == 0
    site.next_plan()
    assert site.update()[0].fields.round == 4


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.long
def test_training_process_holds_no_signing_key_and_exits_with_the_device(site: Site, sensor: Path) -> None:
    def holds_key(pid: int) -> bool:
        with Path(f"/proc/{pid}/mem").open("rb", buffering=0) as memory:
            for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
                if " rw-p " in line:
                    low, high = (int(bound, 16) for bound in line.split()[0].split("-"))
                    if seed in os.pread(memory.fileno(), high - low, low):
                        return True
        return False

    site.device.key.save(sensor / "seed")
    seed = (sensor / "seed").read_bytes()
    (sensor / "fault").write_text(HOLDS_THE_GIL)
    device = site.process(SETTINGS)
    site.gateway.wait((sensor / "began").exists)
    pid = int((sensor / "pid").read_text())
    assert holds_key(device.pid)
    assert not holds_key(pid)
    assert Path(f"/proc/{pid}/oom_score_adj").read_text() == "1000\n"
    end(device, signal.SIGKILL)
    wait_until(lambda: not is_alive(pid))


TAKES_TURNS = """
import time
from pathlib import Path

class Trainer:
    def __init__(self, settings): self.directory = settings.state
    def prepare(self, card): pass
    def train(self, task):
        (self.directory / "until").write_text(str(task.until))
        while (self.directory / "hold").exists():
            time.sleep(0.005)
"""


@pytest.mark.long
def test_tasks_train_sequentially_and_waiting_does_not_use_the_time_budget(tmp_path: Path) -> None:
    (tmp_path / "takes_turns.py").write_text(TAKES_TURNS)
    slow, quick = tmp_path / "slow", tmp_path / "quick"
    slot = ProcessSlot()

    def trainer(state: Path) -> TrainerProcess:
        state.mkdir()
        settings = DeviceConfig(
            identity=state, state=state, broker=DeviceEndpoint(host="h"), trainer="takes_turns:Trainer"
        )
        return TrainerProcess(settings, tmp_path, slot)

    def train(process: TrainerProcess, cancelled: Callable[[], bool] = lambda: False) -> None:
        plan = plan_for(CARD, manifest_of(*small_model(), version=1, sha256=bytes(32))[0])
        work = Train(
            plan=plan, training=plan.train.training, card=CARD, model=tmp_path, rng=np.random.default_rng(0),
            until=time.monotonic(),
        )  # fmt: skip
        process.run(work, Signals(cancelled))

    with closing(trainer(slow)) as first, closing(trainer(quick)) as second, ThreadPoolExecutor() as pool:
        (slow / "hold").touch()
        holding = pool.submit(train, first)
        wait_until((slow / "until").exists)
        with pytest.raises(TrainingCancelledError):
            train(second, lambda: True)
        polls = Mock(return_value=False)
        began, waiting = time.monotonic(), pool.submit(train, second, polls)
        wait_until(lambda: polls.call_count >= 5)
        assert not (quick / "until").exists()
        (slow / "hold").unlink()
        holding.result()
        waiting.result()
        # The time was up when the wait began. The wait, which lasted five polls, was added to it.
        assert float((quick / "until").read_text()) > began + 0.2


def test_slow_start_is_announced_and_does_not_use_the_time_budget(tmp_path: Path) -> None:
    waits = f"while not Path({str(tmp_path / 'go')!r}).exists(): time.sleep(0.005)"
    (tmp_path / "slow_import.py").write_text(TAKES_TURNS + waits)
    settings = DeviceConfig(
        identity=tmp_path, state=tmp_path, broker=DeviceEndpoint(host="h"), trainer="slow_import:Trainer"
    )
    plan = plan_for(CARD, manifest_of(*small_model(), version=1, sha256=bytes(32))[0])
    work = Train(
        plan=plan,
        training=plan.train.training,
        card=CARD,
        model=tmp_path,
        rng=np.random.default_rng(0),
        until=time.monotonic(),
    )
    with closing(TrainerProcess(settings, tmp_path)) as process:
        # The import ends only once the delay is announced, which happens after a second.
        process.on_reading = (tmp_path / "go").touch
        process.run(work, Signals())
    assert float((tmp_path / "until").read_text()) > work.until + 1
    assert process.delays.total().waiting >= 1000


@pytest.mark.parametrize(("attribute", "expected"), [("", DataError), ("__init__", UserCodeError)])
def test_reply_may_use_getattr_only_for_an_enum_member_as_debian_12_does(
    monkeypatch: pytest.MonkeyPatch, attribute: str, expected: type[Exception]
) -> None:
    monkeypatch.setattr(DataProblem, "__reduce_ex__", lambda self, _: (getattr, (DataProblem, attribute or self.name)))
    reply = supervisor._unpickle(pickle.dumps(Raised(DataError(next(iter(DataProblem)), "no such file"))))
    assert isinstance(reply, Raised)
    assert type(reply.error) is expected
