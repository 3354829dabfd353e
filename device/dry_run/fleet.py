"""Run a real `DeviceRuntime` in a temporary directory, and simulate its gateway and its coordinator."""

from __future__ import annotations

import hashlib
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from fleetfed.device.agent.runtime import DeviceRuntime
from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.dry_run import TRIAL_NAME
from fleetfed.device.dry_run.session import MemorySession
from fleetfed.device.dry_run.watch import Watch, describe_error
from fleetfed.device.storage.store import DeviceStore
from fleetfed.device.training.supervisor import AnyTrainer
from fleetfed.shared.clock import Milliseconds, steady_ms
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.system.logs import make_thread
from fleetfed.shared.system.state_directory import task_directory
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.trust.store import import_tuf
from fleetfed.shared.wire.blobs import Publishable, make_publishable, part_count, publishable_card
from fleetfed.shared.wire.bulletin import BULLETIN_TOPICS, TOPIC_BY_KIND, MessageCache
from fleetfed.shared.wire.chunks import Assembler
from fleetfed.shared.wire.delta import encode_reply
from fleetfed.shared.wire.envelope import MessageKind, SignedHeader
from fleetfed.shared.wire.messages import BlobRef, Decline, Manifest, Receipt
from fleetfed.shared.wire.topics import Broadcast, MemberKind, SiteTopics, Verb

_START_TIME_MS: Final = 1_800_000_000_000
"""The fleet starts at this fixed Unix time, because the machine's clock may be wrong or may jump."""
_STOP_TIMEOUT_SECONDS: Final = 20.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Subject:
    """What a dry run takes from the real device: a task's name, its settings, and its latest model."""

    task: str
    config: DeviceConfig
    card: ModelCard
    file: Path


@contextmanager
def scripted_fleet(subject: Subject, trainer: AnyTrainer, /, **settings: Any) -> Iterator[ScriptedFleet]:
    """Provide a fleet with one running device, configured by the real ``[run]`` table and ``settings`` only.

    Raises:
        JobFailedError: The device has reported a failure.
    """
    with tempfile.TemporaryDirectory(prefix="fleetfed-trial-") as directory, Watch() as watch:
        config = DeviceConfig(
            identity=Path(directory, "identity"),
            state=task_directory(Path(directory, "state"), subject.task),
            broker=DeviceEndpoint(host="localhost", tls=False),
            run=subject.config.run,
            **settings,
        )
        with (
            closing(DeviceStore(config.state, task=subject.task)) as store,
            closing(ScriptedFleet(config, store, trainer, watch)) as fleet,
        ):
            yield fleet


class ScriptedFleet:
    """One device in a thread, and the messages of its fleet. Methods that wait raise as `Watch.wait`.

    Attributes:
        keys: The members' keys.
        store: The device's state, which the script only reads.
        watch: Waits for the device.
    """

    def __init__(self, config: DeviceConfig, store: DeviceStore, trainer: AnyTrainer, watch: Watch) -> None:
        # Imported late, so that TUF loads without its optional libraries, as in a real device.
        import_tuf()
        from fleetfed.device.dry_run.keys import ThrowawayKeys

        self._began = steady_ms()
        self.keys = ThrowawayKeys(store.task, _START_TIME_MS)
        self.store = store
        self.watch = watch
        self._device = self.keys.device.certificate.id
        self._verifier = self.keys.device.verifier()
        self._topics = SiteTopics(fleet=TRIAL_NAME, site=TRIAL_NAME)
        self._bulletins = MessageCache()
        self._broadcasts: dict[Broadcast, bytes] = {}
        self._assembler = Assembler(self._verify_update)
        self._runtime = DeviceRuntime(
            config,
            self.keys.device,
            store,
            trainer,
            software=TRIAL_NAME,
            clock=self.now,
            open_session=self._open_session,
        )
        self._session.deliver(self._topics.broadcast(Broadcast.TRUST), self.keys.device.bundle)
        self._thread = make_thread(self._run, name=TRIAL_NAME)
        self._thread.start()

    def now(self) -> Milliseconds:
        """Return the fleet's time, in Unix milliseconds."""
        return _START_TIME_MS + steady_ms() - self._began

    def close(self) -> None:
        """Stop the device."""
        self._runtime.request_stop()
        self._thread.join(_STOP_TIMEOUT_SECONDS)

    def retain(self, blob: Publishable) -> BlobRef:
        """Offer an object for download."""
        for index in range(part_count(blob.ref)):
            self._session.retained[self._topics.blob(blob.ref.digest, index)] = blob.chunk(index)
        return blob.ref

    def broadcast(self, *messages: SignedMessage) -> None:
        """Send messages in one bulletin."""
        for message in messages:
            broadcast = TOPIC_BY_KIND[message.header.fields.kind]
            self._broadcasts[broadcast] = message.encode()
            self._session.retained[self._topics.broadcast(broadcast)] = message.encode()
        bulletin = self._bulletins.write(
            self._broadcasts[broadcast] for broadcast in BULLETIN_TOPICS if broadcast in self._broadcasts
        )
        self._session.deliver(self._topics.broadcast(Broadcast.BULLETIN), bulletin.encode())

    def install_first(self, subject: Subject) -> Manifest:
        """Let the device download the model as version 1, without a release."""
        data = subject.file.read_bytes()
        sha256 = hashlib.sha256(data).digest()
        manifest = Manifest(
            version=1,
            parent=0,
            name=subject.card.name,
            sha256=sha256,
            size=len(data),
            card=self.retain(publishable_card(subject.card.encode())),
            full=self.retain(make_publishable(data, level=1)),
            full_version=1,
            full_sha256=sha256,
        )
        self._install(manifest)
        return manifest

    def install_next(self, before: Manifest, **changes: Any) -> Manifest:
        """Let the device install the following version, whose manifest has these changes."""
        manifest = replace(before, version=before.version + 1, parent=before.version, **changes)
        self._install(manifest)
        return manifest

    def accept_update(self) -> tuple[SignedHeader, memoryview]:
        """Wait for a correctly signed update, and send its receipt. Return its header and its body."""
        header, body = self.watch.wait(self._take_update, "send an update")
        receipt = Receipt(message_id=header.fields.message_id, header=header.hash)
        signed = self.keys.gateway.sign(MessageKind.RECEIPT, receipt, now=self.now(), round=header.fields.round)
        topic = self._topics.down(MemberKind.DEVICE, self._device, Verb.RECEIPT)
        self._session.deliver(topic, encode_reply(signed.encode(), receipt))
        return header, body

    def _install(self, manifest: Manifest) -> None:
        self.broadcast(self.keys.coordinator.sign(MessageKind.MANIFEST, manifest, now=self.now()))
        self.watch.wait(
            lambda: any(model.version == manifest.version for model in self.store.models), "install a model"
        )

    def _take_update(self) -> tuple[SignedHeader, memoryview] | None:
        while not self._session.published.empty():
            topic, payload = self._session.published.get()
            if topic == self._topics.up(MemberKind.DEVICE, self._device, Verb.DECLINE):
                decline, _, _ = self._verifier.open(payload, Decline, kind=MessageKind.DECLINE, now=self.now())
                self.watch.fail(f"the device declined a valid plan as {decline.reason}. {decline.detail}")
            elif topic == self._topics.up(MemberKind.DEVICE, self._device, Verb.UPDATE):
                update = self._assembler.feed(payload)
                if update is not None:
                    return update
        return None

    def _verify_update(self, header: SignedHeader) -> None:
        self._verifier.header(header, kind=MessageKind.UPDATE, now=self.now(), sender=self._device)

    def _open_session(self, *arguments: Any, **options: Any) -> MemorySession:
        self._session: MemorySession = MemorySession(*arguments, **options)
        return self._session

    def _run(self) -> None:
        try:
            self._runtime.run()
        # A broken FleetFed release may raise any exception.
        except (Exception, SystemExit) as error:  # noqa: BLE001
            self.watch.fail(describe_error(error))
