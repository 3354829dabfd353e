"""Find and remember model files that crash the TFLite runtime on this device.

The coordinator runs each file before publishing it, but possibly on a different CPU architecture, and the file may be
malicious. A file that crashes on random numbers is not released to applications and not trained again. The device stays
ready for other files.
"""

from __future__ import annotations

import logging
import time
from pathlib import Path

from fleetfed.device.training.supervisor import ProcessClosedError, ProcessFailedError, TrainerProcess
from fleetfed.device.training.trainer import Signals
from fleetfed.device.training.work import Probe
from fleetfed.shared.errors import FleetFedError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire.messages import DeclineReason

_log = logging.getLogger(__name__)


class Probes:
    """Runs graphs in the training process and remembers which ones crash. Only the worker's thread uses it.

    Args:
        process: the training process of the built-in trainer; None for any other trainer, in which case nothing is
            probed.
    """

    def __init__(self, process: TrainerProcess | None = None) -> None:
        self._process = process
        self._crashes: dict[bytes, str] = {}

    def known_crash(self, card: ModelCard) -> str:
        """Return how this card's graph crashed the runtime; empty if it did not, or was never run."""
        return self._crashes.get(card.graph, "")

    def forget(self) -> None:
        """Forget all results, because the device itself may have caused the crashes."""
        self._crashes.clear()

    def find_crash(self, card: ModelCard, file: Path) -> str:
        """Run a file unless its graph was run before. Return the same as `known_crash`."""
        process = self._process
        if process is None or not card.signatures or card.graph in self._crashes:
            return self.known_crash(card)
        deadline = time.monotonic() + process.hang_seconds
        crash = ""
        try:
            process.run(Probe(card, file), Signals(lambda: time.monotonic() > deadline))
        except ProcessFailedError as error:
            if isinstance(error.__cause__, OSError):
                # The process did not even start.
                return ""
            # The probe runs every optimizer, so it may need more memory than the fleet's rounds do.
            if error.reason is not DeclineReason.OUT_OF_MEMORY:
                crash = (
                    f"its file crashes or hangs this device's TFLite runtime ({error.reason}). Publish another model"
                )
        except ProcessClosedError:
            return ""
        except FleetFedError as error:
            _log.debug("the runtime survived model %s, with an error: %s", card.name, error)
            return ""
        self._crashes[card.graph] = crash
        return crash
