"""Verify audit logs against external evidence: certificates, neighboring logs and saved anchors."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from fleetfed.shared.audit.log import (
    BEGIN_EVENT,
    BROKEN_EVENT,
    AuditEntry,
    AuditReport,
    Head,
    head_of,
    missing_entries,
    read_log,
)
from fleetfed.shared.clock import Milliseconds, format_time
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust import certificates
from fleetfed.shared.trust.certificates import OPERATOR_ROLES, Role
from fleetfed.shared.trust.identity import Identity


def read_logs(
    path: Path, identity: Identity | None, *, since: Milliseconds, entry_filter: Callable[[AuditEntry], bool]
) -> dict[Path, AuditReport]:
    """Read and verify a log, and the earlier logs in its directory.

    Args:
        path: the current log.
        identity: the identity of the service that writes the log. For a coordinator's log, an operator's identity works
            too. With None, the signers are not checked.
        since: a time in unix milliseconds. Corruption or a missing log is reported only if it is not older than this.
        entry_filter: whether to return an entry.

    Returns:
        The report of each log. The report has no entries if the service did not write that log.

    Raises:
        ConfigError: a log cannot be read.
    """
    is_writer = identity is not None and identity.certificate.role not in OPERATOR_ROLES
    report = read_log(path, key=identity.key.public if identity and is_writer else None, entry_filter=entry_filter)
    earlier_logs = {log_path.name: log_path for log_path in path.parent.glob(f"{path.stem}-*{path.suffix}")}
    reports: dict[Path, AuditReport] = {}
    while True:
        if report.head is not None and identity is not None and not _is_certified(report.head, identity):
            report = _fail(
                replace(report, entries=()), f"the log's signer, {report.key}, was not certified by the authority"
            )
        breaks = (entry for entry in report.maintenance_entries if entry.what == BROKEN_EVENT and entry.at >= since)
        if (first_break := next(breaks, None)) is not None:
            report = _fail(
                report,
                f"on {format_time(first_break.at)}, the service detected a problem: {first_break.about.get('why')}",
            )
        reports[path] = report
        begin = next(
            (entry for entry in report.maintenance_entries if entry.what == BEGIN_EVENT and "before" in entry.about),
            None,
        )
        if begin is None:
            break
        name = str(begin.about["before"])
        if name not in earlier_logs:
            if begin.at >= since:
                reports[path] = _fail(report, f"the previous log, {name}, is missing")
            break
        path = earlier_logs.pop(name)
        report = read_log(path, entry_filter=entry_filter)
        # If the earlier log was corrupt, `begin` has no head to compare. The `BROKEN_EVENT` check above covers that.
        expected_head = begin.about.get("key"), begin.about.get("hash")
        if report.head is not None and "key" in begin.about and expected_head != (report.key, report.head.hash):
            report = _fail(report, "the log was replaced or truncated: the next log refers to a different last entry")
    unreferenced = AuditReport((), 0, None, "no later log refers to this log, so its entries are not shown")
    return reports | dict.fromkeys(sorted(earlier_logs.values()), unreferenced)


def check_anchor(path: Path, report: AuditReport, anchors: Path) -> AuditReport:
    """Compare a log with the head last saved in the directory ``anchors``. If the log passes, save its current head.

    Raises:
        ConfigError: the saved head is corrupt.
        OSError: the saved head cannot be read or written.
    """
    if report.head is None:
        return report
    anchor_path = anchors / f"{report.key}.head"
    try:
        anchor = Head.decode(anchor_path.read_bytes(), str(anchor_path)) if anchor_path.exists() else Head()
    except ConfigError as error:
        raise ConfigError(
            f"{error}. Restore this anchor from a backup, or move it away so that a new one can be saved"
        ) from error
    if problem := missing_entries(path, report.head, anchor):
        return _fail(report, f"{problem}. Its anchor is {anchor_path}")
    if not report.problem:
        write_atomic(anchor_path, head_of(path).read_bytes())
    return report


def _is_certified(head: Head, identity: Identity) -> bool:
    """Return whether the authority certified a head's key for this service's role. The certificate may have expired."""
    own_certificate = identity.certificate
    role = Role.COORDINATOR if own_certificate.role in OPERATOR_ROLES else own_certificate.role
    if head.key == identity.key.public and role is own_certificate.role:
        return True
    try:
        signer = certificates.verify(head.certificate, identity.authority_key)
    except RemoteProtocolError:
        return False
    return (signer.public_key, signer.role, signer.fleet) == (head.key, role, own_certificate.fleet)


def _fail(report: AuditReport, problem: str) -> AuditReport:
    return replace(report, problem=report.problem or problem)
