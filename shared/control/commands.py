"""The commands of operators: one dataclass for each, whose base class names the type of the reply.

>>> ListRounds(limit=5).arguments()
{'limit': 5}
"""

from __future__ import annotations

import dataclasses
import typing
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Any, ClassVar, Final, Generic, Self, TypeVar

from fleetfed.shared import schema
from fleetfed.shared.control import replies
from fleetfed.shared.control.errors import CommandError, CommandFailedError
from fleetfed.shared.control.tables import Table, to_table
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.schema import Length, Range, SchemaError
from fleetfed.shared.trust.expiry import MAX_REPORTED_EXPIRY_DATES, Expiry
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.analytics import StatisticsQuery
from fleetfed.shared.wire.codec import MUST_UNDERSTAND, written_fields
from fleetfed.shared.wire.fields import Id
from fleetfed.shared.wire.messages import Command, DataQuery, Request
from fleetfed.shared.wire.metric import Metric

R = TypeVar("R")

MAX_DEVICE_NAME_MATCHES: Final = 1000
"""The maximum number of devices that one search can find by name."""
_INT32_MAX: Final = 2**31 - 1
Count = Annotated[int, Range(0, _INT32_MAX)]
Positive = Annotated[int, Range(1, _INT32_MAX)]
Text = Annotated[str, Length(0, 1000)]
Labels = Annotated[dict[str, str], Length(0, 32)]


def check_request(request: Request) -> None:
    """Reject a request that the coordinator could not decode, and so would never answer.

    Raises:
        ConfigError: An argument is too long, or is not valid text.
    """
    for name, value in request.arguments.items():
        subject = f"{request.command}: the argument `{name}`"
        try:
            encoded = codec.encode(Request(command=request.command, arguments={name: value}))
            codec.decode(Request, encoded, limit=len(encoded))
        except UnicodeEncodeError as error:
            raise ConfigError(f"{subject} is not UTF-8. Set the terminal's encoding, or use ASCII") from error
        except RemoteProtocolError as error:
            raise ConfigError(f"{subject} is too long. Shorten it") from error


@dataclass(frozen=True, kw_only=True)
class Operation(Generic[R]):
    """A command with its arguments. The coordinator answers it with an ``R``."""

    command: ClassVar[Command]

    def arguments(self) -> Table:
        """Return the arguments for a request, omitting None values and sparse fields that have their defaults."""
        sent_fields = written_fields(self)
        unset = {name for name in vars(self) if sent_fields.get(name) is None}
        return {name: value for name, value in to_table(self).items() if name not in unset}

    def check(self) -> None:
        """Reject arguments that the coordinator would reject, or could not read.

        Raises:
            ConfigError: An argument is invalid.
        """
        check_request(Request(command=self.command, arguments=self.arguments()))
        try:
            self.from_arguments(self.arguments())
        except CommandError as error:
            raise ConfigError(error.detail) from error

    @classmethod
    def from_arguments(cls, arguments: Table) -> Self:
        """Decode the arguments of a request.

        Raises:
            CommandError: An argument is missing, unknown or invalid.
        """
        fields = dataclasses.fields(cls)
        try:
            for name, value in arguments.items():
                if not any(
                    argument.name == name or argument.metadata == schema.OTHER_KEYS_METADATA for argument in fields
                ):
                    raise SchemaError("no such argument", name)
                # Neither a path nor a PostgreSQL string can contain a NUL character.
                if isinstance(value, str) and "\0" in value:
                    raise SchemaError("the value must not contain a NUL character", name)
            return schema.build(cls, arguments)
        except SchemaError as error:
            raise CommandError("invalid", f"{cls.command}: {error}") from error

    def reply(self, result: Table) -> R:
        """Decode the result in the coordinator's response.

        Raises:
            CommandFailedError: The result does not have the form of this command's reply.
        """
        reply_type: type[R] = typing.get_args(vars(type(self))["__orig_bases__"][0])[0]
        try:
            return schema.build(reply_type, result)
        except SchemaError as error:
            raise CommandFailedError(
                f"the coordinator's reply to {self.command} is invalid ({error}). "
                "Install the same FleetFed version here as on the coordinator."
            ) from error


class Query(Operation[R]):
    """A command that only reads. Viewers may send it too."""


class Change(Operation[R]):
    """A command that changes the coordinator's state. It is executed at most once, and written to the audit log."""


# --- Rounds -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class StartRounds(Change[replies.RunStarted]):
    """Start rounds. The settings override those in the coordinator's ``[rounds]`` table."""

    command = Command.ROUND_START
    settings: Table = field(default_factory=dict, metadata=schema.OTHER_KEYS_METADATA)


@dataclass(frozen=True, kw_only=True)
class AllowJson(Change[replies.Empty]):
    """Let the broker login of an operator start, pause and resume rounds with JSON requests."""

    command = Command.JSON_ALLOW
    id: Id
    certificate: bytes


@dataclass(frozen=True, kw_only=True)
class DenyJson(Change[replies.Empty]):
    """Undo `AllowJson`."""

    command = Command.JSON_DENY
    id: Id


@dataclass(frozen=True, kw_only=True)
class CheckSettings(Query[replies.RoundSettings]):
    """Return the settings that `StartRounds` would use, if the policy allows them."""

    command = Command.ROUND_CHECK
    settings: Table = field(default_factory=dict, metadata=schema.OTHER_KEYS_METADATA)


@dataclass(frozen=True, kw_only=True)
class Evaluate(Change[replies.EvaluationStarted]):
    """Make the next round an evaluation round, on a fraction of the devices that have these labels."""

    command = Command.ROUND_EVALUATE
    fraction: Annotated[float, Range(0, 1)] = 1.0
    labels: Labels = field(default_factory=dict)
    metrics: Annotated[tuple[Metric, ...], Length(0, 16)] = ()

    def __post_init__(self) -> None:
        if not self.fraction:
            raise ConfigError("`fraction` must be greater than 0")


class PauseRounds(Change[replies.RunSummary]):
    """Let the open round finish, and do not open another."""

    command = Command.ROUND_PAUSE


class ResumeRounds(Change[replies.RunSummary]):
    """Continue paused rounds."""

    command = Command.ROUND_RESUME


@dataclass(frozen=True, kw_only=True)
class AbortRound(Change[replies.RunSummary]):
    """End the open round without a version and pause, or cancel an evaluation."""

    command = Command.ROUND_ABORT
    reason: Text = "aborted by an operator"


class GetStatus(Query[replies.RoundStatus]):
    """Return the coordinator's status."""

    command = Command.ROUND_STATUS


@dataclass(frozen=True, kw_only=True)
class ListRounds(Query[replies.RoundPage]):
    """Return the latest finished rounds, or the latest ones with a number below ``below``."""

    command = Command.ROUND_LIST
    limit: Positive = 20
    below: Count | None = None


@dataclass(frozen=True, kw_only=True)
class ListContributors(Query[replies.ContributorPage]):
    """Return the devices whose updates count in a round."""

    command = Command.ROUND_CONTRIBUTORS
    round: Positive
    skip: Count = 0


@dataclass(frozen=True, kw_only=True)
class QueryStatistics(Change[replies.EvaluationStarted]):
    """Make the next round a statistics round, on the devices that have these labels."""

    command = Command.DATA_QUERY
    query: DataQuery = field(default_factory=StatisticsQuery)
    labels: Labels = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class GetStatistics(Query[replies.StatisticsPage]):
    """Return the uint64 sums of the latest statistics round."""

    command = Command.DATA_RESULT
    round: Positive
    skip: Count = 0


class CostGroup(StrEnum):
    """The grouping of the rows of costs."""

    ROUND = "round"
    SITE = "site"
    OWNER = "owner"


@dataclass(frozen=True, kw_only=True)
class ListCosts(Query[replies.CostPage]):
    """Return the costs of the rounds from ``first`` to ``last``."""

    command = Command.ROUND_COSTS
    by: CostGroup = CostGroup.ROUND
    first: Positive = 1
    last: Positive = _INT32_MAX
    skip: Count = 0


# --- Models -----------------------------------------------------------------------------------------------------------


class ModelFile(StrEnum):
    """One of the files of a version."""

    MODEL = "model"
    CARD = "card"
    PATCH = "patch"
    """From `fleetfed model export --after`. It can only be uploaded."""


@dataclass(frozen=True, kw_only=True)
class UploadPart(Operation[replies.Empty]):
    """Store a part of a file of ``size`` bytes. It has no effect until `PublishModel`, and may be repeated."""

    command = Command.MODEL_UPLOAD
    name: ModelFile
    size: Positive
    offset: Count
    data: bytes


@dataclass(frozen=True, kw_only=True)
class DownloadPart(Query[replies.FilePart]):
    """Return the part of a version's file that begins at ``offset``."""

    command = Command.MODEL_DOWNLOAD
    version: Positive
    name: ModelFile
    offset: Count

    def __post_init__(self) -> None:
        if self.name is ModelFile.PATCH:
            raise ConfigError("a patch cannot be downloaded; request `model` or `card`")


@dataclass(frozen=True, kw_only=True)
class PublishModel(Change[replies.PublishedVersion]):
    """Make an uploaded model the next version.

    Attributes:
        upload: The SHA-256 of the uploaded model, card and patch (if any), concatenated, in hexadecimal.
    """

    command = Command.MODEL_PUBLISH
    upload: Text


@dataclass(frozen=True, kw_only=True)
class RollBackModel(Change[replies.PublishedVersion]):
    """Publish an earlier version again as the next one."""

    command = Command.MODEL_ROLLBACK
    version: Positive


@dataclass(frozen=True, kw_only=True)
class ListVersions(Query[replies.VersionPage]):
    """Return the latest versions, or the latest ones with a number below ``below``."""

    command = Command.MODEL_LIST
    limit: Positive = 20
    below: Count | None = None


@dataclass(frozen=True, kw_only=True)
class ShowVersion(Query[replies.VersionDetails]):
    """Return one version, by default the latest."""

    command = Command.MODEL_SHOW
    version: Count | None = None


@dataclass(frozen=True, kw_only=True)
class ShowMetrics(Query[replies.MetricReport]):
    """Return the last round's metrics with a page of sites. With ``site``, the held-out metrics are that site's."""

    command = Command.MODEL_METRICS
    site: Text = ""
    skip: Count = 0


# --- Releases ---------------------------------------------------------------------------------------------------------


class ListReleases(Query[replies.ReleaseList]):
    """Return the releases."""

    command = Command.RELEASE_LIST


@dataclass(frozen=True, kw_only=True)
class PromoteRelease(Change[replies.ReleaseList]):
    """Release a version to some or all devices. Without a version, extend the canary release to all devices."""

    command = Command.RELEASE_PROMOTE
    version: Count | None = None
    percent: Positive = 100
    labels: Labels = field(default_factory=dict)
    site: Annotated[str, Length(0, limits.MAX_ID_CHARACTERS)] = ""


@dataclass(frozen=True, kw_only=True)
class RollBackRelease(Change[replies.ReleaseList]):
    """Make applications use the previous release again."""

    command = Command.RELEASE_ROLLBACK
    reason: Text = "rolled back by an operator"


@dataclass(frozen=True, kw_only=True)
class HoldReleases(Change[replies.ReleaseList]):
    """Suspend automatic releases (1), or resume them (0)."""

    command = Command.RELEASE_HOLD
    held: Count = 1


# --- The fleet --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class ListGateways(Query[replies.GatewayPage]):
    """Return the sites, each after its parent. ``after`` is the ``next`` of the previous page."""

    command = Command.FLEET_LIST
    after: Text = ""
    limit: Positive = 500
    with_status: bool = field(default=False, metadata=MUST_UNDERSTAND)


@dataclass(frozen=True, kw_only=True)
class ListDevices(Query[replies.DevicePage]):
    """Return the devices that match all given filters.

    Attributes:
        software: The software string that a device last reported, or just the version number in it.
        behind: Whether to return only devices that have not received their release.
        search: A part of a device's ID, site or ``label=value``. Case is ignored.
        named: The IDs of devices whose names match ``search``. The client finds them, as the coordinator has no names.
        after: The ``next`` of the previous page.
    """

    command = Command.FLEET_DEVICES
    site: Text = ""
    state: Text = ""
    outcome: Text = ""
    reason: Text = ""
    labels: Labels = field(default_factory=dict)
    software: Text = field(default="", metadata=MUST_UNDERSTAND)
    behind: bool = field(default=False, metadata=MUST_UNDERSTAND)
    search: Text = field(default="", metadata=MUST_UNDERSTAND)
    named: Annotated[tuple[Id, ...], Length(0, MAX_DEVICE_NAME_MATCHES)] = field(default=(), metadata=MUST_UNDERSTAND)
    after: Text = ""
    limit: Positive = 500


@dataclass(frozen=True, kw_only=True)
class ListReportedIds(Query[replies.ReportedIdPage]):
    """Return the IDs in the gateways' lists, or those of one site. ``after`` is the ``next`` of the previous page."""

    command = Command.FLEET_REPORTED
    site: Text = ""
    after: Text = ""


@dataclass(frozen=True, kw_only=True)
class ShowMember(Query[replies.GatewayDetails | replies.DeviceDetails]):
    """Return one device or site. ``id`` may name a site or its gateway."""

    command = Command.FLEET_SHOW
    id: Text


@dataclass(frozen=True, kw_only=True)
class QuarantineDevice(Change[replies.Quarantined]):
    """Exclude a device from all future plans."""

    command = Command.FLEET_QUARANTINE
    id: Text
    reason: Text = "quarantined by an operator"


@dataclass(frozen=True, kw_only=True)
class UnquarantineDevice(Change[replies.QuarantineChange]):
    """Let a quarantined device take part again, starting with the next plan."""

    command = Command.FLEET_UNQUARANTINE
    id: Text


@dataclass(frozen=True, kw_only=True)
class WithdrawDevice(Change[replies.Withdrawals]):
    """Delete a device's record, and quarantine the device until it is revoked. No round may be open."""

    command = Command.FLEET_WITHDRAW
    id: Text


@dataclass(frozen=True, kw_only=True)
class ListAudit(Query[replies.AuditPart]):
    """Return the names of the audit log's files, or the part of ``file`` that begins at ``offset``."""

    command = Command.AUDIT_LIST
    file: Text = ""
    offset: Count = 0


# --- Tasks ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class ListTasks(Query[replies.TaskList]):
    """Return the state of each task."""

    command = Command.TASK_LIST


@dataclass(frozen=True, kw_only=True)
class AddTask(Change[replies.Empty]):
    """Add a task. The coordinator then restarts, and its presence names the task.

    Attributes:
        upload: As in `PublishModel`. The task is added only if this upload can be published as its first model.
    """

    command = Command.TASK_ADD
    name: Text
    upload: Text | None = None


@dataclass(frozen=True, kw_only=True)
class RemoveTask(Change[replies.Empty]):
    """Stop serving a task that `AddTask` added, and keep its state."""

    command = Command.TASK_REMOVE
    name: Text


# --- Keys -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class PublishRevocations(Change[replies.RevocationSummary]):
    """Activate and publish a signed `Revocations` message."""

    command = Command.KEYS_REVOKE
    revocations: bytes


@dataclass(frozen=True, kw_only=True)
class PublishSites(Change[replies.Empty]):
    """Activate a signed `SiteList` message. A list that is not newer than the current one changes nothing."""

    command = Command.KEYS_SITES
    sites: bytes


@dataclass(frozen=True, kw_only=True)
class PublishTrust(Change[replies.TrustStatus]):
    """Verify and publish signed trust metadata. ``expiries`` replaces the expiry dates used for status warnings."""

    command = Command.KEYS_PUBLISH
    bundle: bytes
    expiries: Annotated[tuple[Expiry, ...], Length(0, MAX_REPORTED_EXPIRY_DATES)] | None = None


_OPERATION_CLASSES: Final[tuple[type[Operation[Any]], ...]] = (
    *Query.__subclasses__(),
    *Change.__subclasses__(),
    UploadPart,
)
OPERATIONS: Final[dict[str, type[Operation[Any]]]] = {kind.command: kind for kind in _OPERATION_CLASSES}
"""The class of each command, by its name on the wire."""
