"""Real brokers on free ports: Mosquitto as a process, the embedded broker in a thread."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import secrets
import signal
import socket
import subprocess
import threading
import time
from pathlib import Path
from typing import Any, Protocol

from fleetfed.cloud_coordinator.authority.keys.pki import BrokerPort, MemberRole, Pki
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.tls import TlsFiles
from fleetfed_testing.programs import require
from fleetfed_testing.waiting import PATIENCE, wait_until

_TURNS = itertools.count(secrets.randbelow(12_000))
"""Ports are given out in turn: two random ones may be equal, and neither is taken until its server starts."""


def free_port() -> int:
    """A port that nobody listens on just now, below those that the kernel gives to outgoing connections."""
    while True:
        port = 20_000 + next(_TURNS) % 12_000
        with socket.socket() as sock, contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(("127.0.0.1", port))
            return port


class FleetPki:
    """A fleet's authorities and its members' certificates, made when first asked for."""

    def __init__(self, directory: Path, fleet: str = "demo") -> None:
        self.directory = directory
        self.fleet = fleet
        self.authority = Pki.create(directory / "ca", fleet, now=unix_ms())
        self._known: dict[str, TlsFiles] = {}

    def server(self, name: str = "broker") -> TlsFiles:
        """The certificate of a broker on this machine."""
        if name not in self._known:
            hosts = ["localhost", "127.0.0.1"]
            self._known[name] = self.authority.issue(
                name, MemberRole.BROKER, self.directory / name, hosts=hosts, now=unix_ms(), days=90
            )
        return self._known[name]

    def client(self, name: str, role: MemberRole = MemberRole.DEVICE) -> TlsFiles:
        """The certificate of a member."""
        if name not in self._known:
            self._known[name] = self.authority.issue(name, role, self.directory / name, now=unix_ms(), days=90)
        return self._known[name]

    def bundle(self, listener: BrokerPort = BrokerPort.SITE) -> Path:
        """What a listener trusts."""
        return self.authority.bundle(listener)


class RunningBroker(Protocol):
    """What tests may rely on, whichever broker it is."""

    kind: str
    port: int
    pki: FleetPki
    tls: bool

    def start(self) -> None:
        """Listen, after `stop` on the same port."""

    def stop(self) -> None:
        """End in good order."""

    def restart(self) -> None:
        """Stop, then listen on the same port again."""

    def config(self, name: str, role: MemberRole = MemberRole.DEVICE, **changes: Any) -> ConnectionConfig:
        """How ``name`` connects to it."""


def _config(broker: RunningBroker, name: str, role: MemberRole, changes: dict[str, Any]) -> ConnectionConfig:
    files = broker.pki.client(name, role) if broker.tls else None
    settings: dict[str, Any] = {"port": broker.port, "tls": files, "reconnect_cap": 0.2, **changes}
    return ConnectionConfig(host="127.0.0.1", client_id=name, **settings)


class Mosquitto:
    """A Mosquitto process with mutual TLS, or plain; `kill` is a power cut.

    With ``durable`` it writes its state after every change, which costs some milliseconds per message.
    """

    kind = "mosquitto"

    def __init__(
        self,
        directory: Path,
        pki: FleetPki,
        *,
        tls: bool = True,
        acl: str | None = None,
        durable: bool = False,
        extra: str = "",
    ) -> None:
        self.directory = directory
        self.pki = pki
        self.tls = tls
        self.port = free_port()
        self.acl_file = directory / "acl"
        directory.mkdir(parents=True, exist_ok=True)
        lines = [
            f"listener {self.port} 127.0.0.1",
            "user root",
            "max_inflight_messages 20",
            "max_queued_messages 20000",
            "max_packet_size 262144",
            "set_tcp_nodelay true",
        ]
        if durable:
            lines += ["persistence true", f"persistence_location {directory}/", "autosave_on_changes true"]
            lines.append("autosave_interval 1")
        if tls:
            server = pki.server()
            lines += [
                f"cafile {pki.bundle()}",
                f"certfile {server.cert}",
                f"keyfile {server.key}",
                "require_certificate true",
                "use_identity_as_username true",
                "use_username_as_clientid true",
                "allow_anonymous false",
            ]
        else:
            lines.append("allow_anonymous true")
        if acl is not None:
            self.acl_file.write_text(acl)
            self.acl_file.chmod(0o600)
            lines.append(f"acl_file {self.acl_file}")
        (directory / "mosquitto.conf").write_text("\n".join([*lines, extra]) + "\n")
        self._log = directory / "mosquitto.log"
        self._process: subprocess.Popen[bytes] | None = None
        self.start()

    def start(self) -> None:
        """Listen; returns when it does."""
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [require("mosquitto"), "-c", str(self.directory / "mosquitto.conf")], stdout=log, stderr=log
            )
        deadline = time.monotonic() + PATIENCE
        while time.monotonic() < deadline:
            assert self._process.poll() is None, self.log()
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", self.port)) == 0:
                    return
            time.sleep(0.01)
        raise AssertionError(f"mosquitto does not listen:\n{self.log()}")

    def stop(self) -> None:
        self._end(signal.SIGTERM)

    def kill(self) -> None:
        """SIGKILL."""
        self._end(signal.SIGKILL)

    def freeze(self) -> None:
        """Stop answering without closing anything."""
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)

    def thaw(self) -> None:
        """Go on after `freeze`."""
        assert self._process is not None
        self._process.send_signal(signal.SIGCONT)

    def reload(self) -> None:
        """Read the ACL again. The new one applies to every packet that is sent after this call."""
        assert self._process is not None
        reloads = self.log().count("Reloading config")
        self._process.send_signal(signal.SIGHUP)
        wait_until(lambda: self.log().count("Reloading config") > reloads)

    def restart(self) -> None:
        self.stop()
        self.start()

    def log(self) -> str:
        """All that it logged."""
        return self._log.read_text(errors="replace")

    def config(self, name: str, role: MemberRole = MemberRole.DEVICE, **changes: Any) -> ConnectionConfig:
        return _config(self, name, role, changes)

    def _end(self, how: signal.Signals) -> None:
        if self._process is not None:
            if how is not signal.SIGKILL:
                # A frozen process gets this one only once it goes on, and must not go on before it is killed.
                self._process.send_signal(signal.SIGCONT)
            # Mosquitto can miss a signal that arrives while it starts.
            deadline = time.monotonic() + PATIENCE
            while self._process.poll() is None and time.monotonic() < deadline:
                self._process.send_signal(how)
                with contextlib.suppress(subprocess.TimeoutExpired):
                    self._process.wait(2)
            self._process.wait(0)
            self._process = None


class Embedded:
    """The embedded broker on an event loop of its own, in a thread. A restart loses its state."""

    kind = "embedded"

    def __init__(
        self,
        directory: Path,
        pki: FleetPki,
        *,
        tls: bool = True,
        acl: str | None = None,
        **settings: Any,
    ) -> None:
        self.directory = directory
        self.pki = pki
        self.tls = tls
        self.port = free_port()
        self.acl_file = directory / "acl"
        self._settings = settings
        directory.mkdir(parents=True, exist_ok=True)
        if acl is not None:
            self.acl_file.write_text(acl)
            self._settings["acl_file"] = self.acl_file
        self.start()

    def start(self) -> None:
        """Listen; returns when it does."""
        from fleetfed.broker.config import BrokerConfig
        from fleetfed.broker.embedded.server import EmbeddedBroker
        from fleetfed.shared.mqtt.tls import TlsFiles as BrokerTlsFiles

        files = None
        if self.tls:
            server = self.pki.server()
            files = BrokerTlsFiles(self.pki.bundle(), server.cert, server.key)
        self.broker = EmbeddedBroker(BrokerConfig(host="127.0.0.1", port=self.port, tls=files, **self._settings))
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="embedded-broker", daemon=True)
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self.broker.start(), self._loop).result(PATIENCE)

    def stop(self) -> None:
        if self._thread.is_alive():
            asyncio.run_coroutine_threadsafe(self.broker.stop(), self._loop).result(PATIENCE)
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(PATIENCE)
            self._loop.close()

    def restart(self) -> None:
        self.stop()
        self.start()

    def config(self, name: str, role: MemberRole = MemberRole.DEVICE, **changes: Any) -> ConnectionConfig:
        return _config(self, name, role, changes)
