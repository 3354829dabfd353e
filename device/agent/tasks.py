"""What the tasks of one device share: the MQTT connection, the requests to the hub, and the crash record."""

from __future__ import annotations

import threading
from collections.abc import Callable

from fleetfed.device.agent.crash_record import CrashRecord
from fleetfed.device.config import DeviceConfig
from fleetfed.device.enrollment.renewal import CertificateRenewed, Renewal
from fleetfed.device.link.session import SessionThread
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.node.gateway_search import GatewaySearch


class SharedByTasks:
    """The parts that a device has once, however many tasks it runs. All tasks `join` before any of them starts.

    Args:
        config: The device's configuration.
        device: The device's id.
        crashes: The crash record of this run; None to record no crashes.
        on_hub_answer: As ``on_answer`` of `Renewal`.

    Attributes:
        session_thread: Keeps the connection.
        renewal: Renews the certificate.
        config, crashes: As given.
    """

    def __init__(
        self,
        config: DeviceConfig,
        device: str,
        crashes: CrashRecord | None = None,
        on_hub_answer: Callable[[], None] = lambda: None,
    ) -> None:
        self.config = config
        self.crashes = crashes
        self.session_thread = SessionThread(f"mqtt-{device}")
        self._clocks: list[Callable[[], int]] = []
        self._listeners: list[Callable[[CertificateRenewed], None]] = []
        self._lock = threading.Lock()
        self._is_started = False
        self._departed_tasks = 0
        self._has_gateway: dict[str, bool] = {}
        self._search = GatewaySearch()
        self.renewal = Renewal(
            config.identity, clock=self._now, on_renewed=self._notify, on_answer=on_hub_answer, via=config.broker
        )

    def join(self, clock: Callable[[], int], on_renewed: Callable[[CertificateRenewed], None]) -> None:
        """Add a task.

        Args:
            clock: The fleet's time as the task knows it, in unix milliseconds.
            on_renewed: Called in another thread with each new certificate.
        """
        self._clocks.append(clock)
        self._listeners.append(on_renewed)

    def start(self) -> None:
        """Start the renewal, unless another task has done so."""
        with self._lock:
            if not self._is_started:
                self._is_started = True
                self.renewal.start()

    def report_gateway(self, task: str, *, is_present: bool, now: Milliseconds) -> None:
        """Ask the hub for the gateway's address while no task has a gateway. ``now`` is from a monotonic clock."""
        with self._lock:
            self._has_gateway[task] = is_present
            if self._search.is_due(has_gateway=any(self._has_gateway.values()), now=now):
                self.renewal.request_address()

    def leave(self) -> None:
        """Remove a task. The renewal stops with the last one."""
        with self._lock:
            self._departed_tasks += 1
            if self._departed_tasks == len(self._listeners):
                self.renewal.stop()

    def _now(self) -> Milliseconds:
        # Use the clock that is furthest ahead, because renewing early is harmless and renewing late is not.
        return max(clock() for clock in self._clocks)

    def _notify(self, renewed: CertificateRenewed) -> None:
        for listener in self._listeners:
            listener(renewed)
