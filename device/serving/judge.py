"""Choose and keep the judge: the release on which a device tries its examples, to find mistakes in them.

The judge is the latest release that the device has accepted on its own evidence: its first release, or one that passed
a comparison on its examples. A withdrawn release is no judge, because it may have learned the mistake. Nor is a file
that only a rollback has brought, because an operator could craft it to find out which devices have a class.

It must also have arrived trained, or have shown that it fits the fleet's data. Any other release is accepted only while
there is no judge, and then serves only as the bar for one.

::

    state/judge/
      record     a `JudgeRecord`
      HASH       the judge's file, as a hard link. It stays after a withdrawal, as the bar for the next judge.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Final

from fleetfed.device.serving.directory import ReleasedVersion, file_sha256, link_or_copy
from fleetfed.device.training.checked_examples import JudgeFile
from fleetfed.device.training.mistakes import can_find_mistakes
from fleetfed.device.training.trainer import Scores, overall_score
from fleetfed.shared.errors import DataProblem, RemoteProtocolError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.mistakes import MIN_ACCURACY_TO_FIT
from fleetfed.shared.schema import Length
from fleetfed.shared.system.files import add_checksum, strip_checksum, write_atomic
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.fields import Bytes32, Positive
from fleetfed.shared.wire.messages import Release

_log = logging.getLogger(__name__)

_MAX_INCONCLUSIVE_EXAMPLES: Final = 10
"""No difference is significant on so few examples, so any release passes a comparison on them."""
_MAX_ACCEPTED_RELEASES: Final = 50
"""A rollback to an older release leaves the device without a judge."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AcceptedRelease:
    """A release that the device has accepted on its own evidence, with its file's hash and `Release.may_judge`."""

    version: Positive
    sha256: Bytes32
    may_judge: bool = field(default=False, metadata=codec.SPARSE)


@dataclass(frozen=True, slots=True, kw_only=True)
class JudgeRecord:
    """The releases that this device has accepted on its own evidence; durable.

    Attributes:
        sha256, card: the hash and the encoded card of the latest one, even if it is withdrawn; empty before the first.
        accepted: those that are not withdrawn, latest first. A rollback to one of them makes it the judge again.
        signer: the key of the coordinator that has released them.
        allows_low_score: as in the latest manifest, so that a restarted device does not doubt confirmed labels.
    """

    sha256: Annotated[bytes, Length(0, 32)] = b""
    card: Annotated[bytes, Length(0, limits.MAX_BLOB_BYTES)] = b""
    accepted: Annotated[tuple[AcceptedRelease, ...], Length(0, _MAX_ACCEPTED_RELEASES)] = ()
    signer: Annotated[bytes, Length(0, 32)] = b""
    allows_low_score: bool = field(default=False, metadata=codec.SPARSE)

    def has_accepted(self, sha256: bytes) -> bool:
        """Return whether a file has qualified, and is not withdrawn."""
        return any(release.sha256 == sha256 for release in self.accepted)

    def has_judge(self, card: ModelCard) -> bool:
        """Return whether the latest accepted release, which has this card, checks the data."""
        return self.has_accepted(self.sha256) and (card.counts_as_trained or self._is_marked(self.sha256))

    def prefers_judge_to(self, release: AcceptedRelease, card: ModelCard) -> bool:
        """Return whether the judge stays, because a release with its card may not judge."""
        may_judge = card.counts_as_trained or release.may_judge or self._is_marked(release.sha256)
        return self.has_judge(card) and not may_judge

    def _is_marked(self, sha256: bytes) -> bool:
        return any(release.sha256 == sha256 and release.may_judge for release in self.accepted)

    def accept(self, release: AcceptedRelease, card: bytes, signer: bytes = b"") -> JudgeRecord:
        """Make a release the latest accepted one."""
        release = replace(release, may_judge=release.may_judge or self._is_marked(release.sha256))
        others = [other for other in self.accepted if other.sha256 != release.sha256 and signer == self.signer]
        accepted = (release, *others)[:_MAX_ACCEPTED_RELEASES]
        return JudgeRecord(sha256=release.sha256, card=card, accepted=accepted, signer=signer)

    def follow(self, decision: Release, signer: bytes = b"") -> JudgeRecord:
        """Drop the releases that a decision withdraws. A new key withdraws all others: the old one may be stolen."""
        accepted = []
        for release in self.accepted:
            if release.sha256 == decision.sha256:
                accepted.append(replace(release, may_judge=release.may_judge or decision.may_judge))
            elif signer == self.signer and not decision.rolls_back(release.version):
                accepted.append(release)
        return replace(self, accepted=tuple(accepted), signer=signer) if self.sha256 else self


def may_replace_judge(problem: str, scores: Scores) -> bool:
    """Return whether a release that has passed a comparison with these scores may judge a device with this problem."""
    if len(scores) <= _MAX_INCONCLUSIVE_EXAMPLES:
        return False
    # On wrong labels, a weaker release scores better. It must not acquit them merely by being unsure.
    return problem != DataProblem.WRONG_LABELS or overall_score(scores) > MIN_ACCURACY_TO_FIT


class Judge:
    """The judge of one task. Any thread may call its methods.

    Opening it writes nothing, so a command may do that while the device runs. A failed write is only logged, because it
    must not keep a release from applications.

    Args:
        state: the task's state directory.

    Attributes:
        allows_low_score: whether an operator has confirmed the labels for the current run.
    """

    def __init__(self, state: Path) -> None:
        self._directory = state / "judge"
        self._lock = threading.Lock()
        self._decision: tuple[Release, bytes] | None = None
        self._record, self._card = self._read()
        self.allows_low_score = self._record.allows_low_score

    def file_for(self, card: ModelCard) -> JudgeFile | None:
        """Return the judge's file, or None if the model with this card has no judge."""
        with self._lock:
            path = self._latest_file(card)
            if path is None or not self._record.has_judge(card):
                return None
            return JudgeFile(path, checks_labels=not self.allows_low_score)

    def allow_low_score(self, is_allowed: bool) -> None:
        """Turn the check of the labels off, or on again."""
        with self._lock:
            self.allows_low_score = is_allowed
            self._store(self._record)

    def follow(self, decision: Release, signer: bytes) -> None:
        """Apply the fleet's latest decision at once, whether or not its release ever reaches applications."""
        with self._lock:
            self._decision = decision, signer
            self._store(self._record)

    def adopt(self, served: ReleasedVersion | None) -> None:
        """Accept a release from before there was a record, if it is the first. Any later one may have been forced."""
        if served is not None and not self._record.sha256 and served.previous() is None:
            release = AcceptedRelease(version=served.version, sha256=bytes.fromhex(served.fleet_sha256))
            card = ModelCard.decode(served.card.read_bytes())
            if can_find_mistakes(card):
                self._accept(release, card, served.fleet_model, bytes.fromhex(served.about.get("signer", "")))

    def consider(
        self,
        release: AcceptedRelease,
        card: ModelCard,
        path: Path,
        *,
        signer: bytes,
        served: ReleasedVersion | None,
        has_passed: bool,
        passes_against: Callable[[Path], bool],
    ) -> None:
        """Make a release the judge if it qualifies. Call this just before applications get it.

        Args:
            release, card, path: the release, its card and its file.
            signer: the key of the coordinator that has released it.
            served: the release that it replaces, or None.
            has_passed: whether it has passed a comparison with that release, and `may_replace_judge`.
            passes_against: compares it with another file that has the same card.
        """
        if not can_find_mistakes(card):
            return
        with self._lock:
            record = self._record
            bar = self._latest_file(card)
        if bar is not None and record.prefers_judge_to(release, card):
            return
        # The served release may have been lost, so its absence alone does not make this one the first.
        is_first = served is None and not record.sha256
        if not (is_first or record.has_accepted(release.sha256)):
            if served is None or not has_passed:
                return
            # The served release may have been forced. Its near copy would pass a comparison with it.
            if bar is not None and served.fleet_sha256 != record.sha256.hex() and not passes_against(bar):
                return
        self._accept(release, card, path, signer)

    def _latest_file(self, card: ModelCard) -> Path | None:
        return self._directory / self._record.sha256.hex() if card == self._card else None

    def _accept(self, release: AcceptedRelease, card: ModelCard, path: Path, signer: bytes) -> None:
        file = self._directory / release.sha256.hex()
        with self._lock:
            try:
                self._directory.mkdir(mode=0o700, exist_ok=True)
                if release.sha256 != self._record.sha256:
                    file.unlink(missing_ok=True)
                    link_or_copy(path, file)
                self._card = card
                if self._store(self._record.accept(release, card.encode(), signer)):
                    for old in set(self._directory.iterdir()) - {file, self._directory / "record"}:
                        old.unlink()
            except OSError as error:
                _log.warning("version %d cannot be kept for checking the data: %s", release.version, error)

    def _store(self, record: JudgeRecord) -> bool:
        """Replace the record; return whether a change was written."""
        # A newer decision may have arrived while a release was being checked.
        record = record.follow(*self._decision) if self._decision else record
        if record.sha256:
            record = replace(record, allows_low_score=self.allows_low_score)
        if record == self._record:
            return False
        self._record = record
        try:
            write_atomic(self._directory / "record", add_checksum(codec.encode(record)), mode=0o600)
        except OSError as error:
            _log.warning("the release for checking the data cannot be recorded: %s", error)
            return False
        return True

    def _read(self) -> tuple[JudgeRecord, ModelCard | None]:
        path = self._directory / "record"
        try:
            raw = strip_checksum(path.read_bytes()) or b""
            record = codec.decode(JudgeRecord, raw, limit=len(raw))
            if file_sha256(self._directory / record.sha256.hex()) == record.sha256.hex():
                return record, ModelCard.decode(record.card)
            problem = "its model file is corrupt"
        except (OSError, RemoteProtocolError) as error:
            problem = str(error)
        if path.exists():
            _log.warning("cannot use %s (%s). The data is checked again with a later release", path, problem)
        return JudgeRecord(), None
