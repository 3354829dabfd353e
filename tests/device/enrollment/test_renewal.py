"""Covers when a running device renews its certificate, and how it handles failures."""

from __future__ import annotations

import dataclasses
import os
import random
import ssl
import threading
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.enrollment import NOW, EnrollmentHarness
from fleetfed_testing.waiting import PATIENCE, wait_until

from fleetfed.device.enrollment import enroll
from fleetfed.device.enrollment.renewal import CertificateRenewed, Renewal, renewal_time
from fleetfed.shared.clock import DAY_MS
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.node.hub_client import NotReachedError
from fleetfed.shared.trust.enrollment import ANSWER_SEAL
from fleetfed.shared.trust.identity import Identity

URL = "https://localhost:1"


class Clock:
    def __init__(self) -> None:
        self.now = NOW

    def __call__(self) -> int:
        return self.now


def renewal(enrollment: EnrollmentHarness, clock: Clock, done: list[CertificateRenewed], ask: object = None) -> Renewal:
    def reach(url: str, request: bytes) -> bytes:
        assert url == URL
        return enrollment.enroller.answer(request, now=clock.now)

    return Renewal(enrollment.path / "d1", clock=clock, on_renewed=done.append, rng=random.Random(1), ask=ask or reach)  # type: ignore[arg-type]


def test_certificate_is_renewed_only_after_half_its_lifetime(enrollment: EnrollmentHarness) -> None:
    certificate = enrollment.enroll("d1", url=URL).certificate
    assert certificate.not_before + 15 * DAY_MS <= renewal_time(certificate) <= certificate.not_before + 18 * DAY_MS
    clock = Clock()
    done: list[Any] = []
    each = renewal(enrollment, clock, done)
    assert 0 < each.step() <= 3600
    clock.now = renewal_time(certificate) - 5000
    assert each.step() == 5
    assert not done
    clock.now = renewal_time(certificate)
    each.step()
    (news,) = done
    assert news.identity.certificate.not_after == clock.now + 30 * DAY_MS
    assert Identity.load(enrollment.path / "d1") == news.identity
    assert each.step() > 0
    assert len(done) == 1
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_cert_chain(enrollment.path / "d1" / "tls" / "cert.pem", enrollment.path / "d1" / "tls" / "key.pem")


def test_failed_renewal_is_retried_with_exponential_backoff(
    enrollment: EnrollmentHarness, caplog: pytest.LogCaptureFixture
) -> None:
    certificate = enrollment.enroll("d1", url=URL).certificate
    clock = Clock()
    done: list[Any] = []
    clock.now = renewal_time(certificate)

    def away(url: str, request: bytes) -> bytes:
        raise NotReachedError(f"{url}: away")

    each = renewal(enrollment, clock, done, away)
    waits = [each.step() for _ in range(14)]
    assert all(30 * 2**n <= wait <= 60 * 2**n for n, wait in enumerate(waits[:8]))
    assert max(waits) <= 6 * 3600
    assert "away" in caplog.text
    assert not done
    renewal(enrollment, clock, done).step()
    assert len(done) == 1


def test_renewal_of_a_revoked_device_logs_advice_to_enroll_again(
    enrollment: EnrollmentHarness, caplog: pytest.LogCaptureFixture
) -> None:
    certificate = enrollment.enroll("d1", url=URL).certificate
    enrollment.revoke([certificate.id], now=NOW)
    clock = Clock()
    done: list[Any] = []
    clock.now = renewal_time(certificate)
    renewal(enrollment, clock, done).step()
    assert "revoked" in caplog.text
    assert "fleetfed join --replace" in caplog.text
    assert not done
    assert Identity.load(enrollment.path / "d1").certificate == certificate


def test_renewal_response_from_another_fleet_is_rejected(enrollment: EnrollmentHarness, tmp_path: Path) -> None:
    before = enrollment.enroll("d1", url=URL)
    other = EnrollmentHarness(tmp_path / "other")
    try:
        request = enroll.renewal_request(enrollment.path / "d1", now=NOW + 19 * DAY_MS)
        honest = ANSWER_SEAL.open(enrollment.enroller.answer(request, now=NOW + 19 * DAY_MS)).body
        bent = dataclasses.replace(honest, authority=other.keyring.authority_key)
        with pytest.raises(RemoteProtocolError):
            enroll.accept_answer(enrollment.path / "d1", ANSWER_SEAL.close(bent, enrollment.enroller.identity.key))
        assert Identity.load(enrollment.path / "d1") == before
    finally:
        other.enroller.close()


def test_identity_without_a_service_url_is_not_renewed(enrollment: EnrollmentHarness) -> None:
    directory = enrollment.keyring.identity_directory("g-north")
    running = threading.active_count()
    thread = Renewal(directory, clock=Clock(), on_renewed=lambda _: None)
    thread.start()
    assert threading.active_count() == running
    with pytest.raises(ConfigError, match="has no service URL"):
        enroll.renew(directory, now=NOW)


def test_device_with_a_stale_clock_asks_once_per_doubt_and_the_service_decides(enrollment: EnrollmentHarness) -> None:
    enrollment.enroll("d1", url=URL)
    done: list[CertificateRenewed] = []
    days = [1, 2000]
    each = renewal(
        enrollment, Clock(), done, lambda _, data: enrollment.enroller.answer(data, now=NOW + days.pop(0) * DAY_MS)
    )
    for expected in ([], [NOW + 2030 * DAY_MS]):
        each.request_check()
        each.step()
        each.step()
        assert [news.identity.certificate.not_after for news in done] == expected


def test_device_learns_of_its_move_within_a_day_without_a_gateway(enrollment: EnrollmentHarness) -> None:
    name, done = enrollment.enroll("d1", url=URL).certificate.id, list[CertificateRenewed]()
    enrollment.move(name, "south")
    each = renewal(enrollment, Clock(), done)
    each.step()
    assert not done
    os.utime(enrollment.path / "d1" / "enroll.toml", ((NOW - DAY_MS) / 1000,) * 2)
    each.step()
    assert [news.identity.certificate.site for news in done] == ["south"]


def test_request_for_the_address_ends_a_long_pause_and_is_sent_once(enrollment: EnrollmentHarness) -> None:
    enrollment.enroll("d1", url=URL)
    attempts: list[bytes] = []
    answered = threading.Event()

    def fail_once(url: str, request: bytes) -> bytes:
        attempts.append(request)
        if len(attempts) == 1:
            raise NotReachedError(f"{url}: away")
        return enrollment.enroller.answer(request, now=NOW)

    each = Renewal(enrollment.path / "d1", clock=Clock(), on_renewed=print, on_answer=answered.set, ask=fail_once)
    each.start()
    each.request_address()
    wait_until(lambda: len(attempts) == 1)
    each.request_address()
    assert answered.wait(PATIENCE)
    each.stop()
    each.step()
    assert len(attempts) == 2


def test_revoked_device_stops_asking_for_the_address(enrollment: EnrollmentHarness) -> None:
    enrollment.revoke([enrollment.enroll("d1", url=URL).certificate.id], now=NOW)
    each = renewal(enrollment, Clock(), [])
    for _ in range(3):
        each.request_address()
        each.step()
    assert enrollment.enroller.rejected.total() == 1
