"""Time series of a healthy fleet, and for each alert the series that make it fire.

`test_alerts.py` replays them with promtool. The notation is promtool's: one sample per minute; ``0x30`` is 31 zeros,
``0+2x30`` grows by 2. Time begins at 0, so a timestamp of 600 is ten minutes after the beginning.
"""

from __future__ import annotations

from typing import Final

HOUR = 60
COORDINATOR = 'job="fleetfed",instance="cloud:9464"'
GATEWAY = 'job="fleetfed",instance="north:9465"'
_CLOUD = {f'fleetfed_build_info{{{COORDINATOR},role="coordinator"}}': "1x200"}

Series = dict[str, str]


def cloud(name: str, *labels: str) -> str:
    """Return the name of a coordinator's series."""
    return f"{name}{{{','.join((COORDINATOR, *labels))}}}"


def north(name: str, *labels: str) -> str:
    """Return the name of a gateway's series."""
    return f"{name}{{{','.join((GATEWAY, *labels))}}}"


def failing(mode: str, growth: str) -> Series:
    return {north("fleetfed_failures_total", f'failure="{mode}"'): growth}


HEALTHY: Final[Series] = _CLOUD | {
    cloud("up"): "1x200",
    north("up"): "1x200",
    cloud("fleetfed_ready"): "1x200",
    cloud("fleetfed_problem"): "0x200",
    cloud("fleetfed_model_diverged"): "0x200",
    cloud("fleetfed_release_rolled_back"): "0x200",
    cloud("fleetfed_release_held_back"): "0x200",
    cloud("fleetfed_data_drifted"): "0x200",
    cloud("fleetfed_consecutive_aborts"): "0x200",
    cloud("fleetfed_participation_ratio"): "0.95x200",
    cloud("fleetfed_site_connected", 'site="north"'): "1x200",
    cloud("fleetfed_fleet_devices", 'site="north"', 'state="ready"'): "95x200",
    cloud("fleetfed_fleet_devices", 'site="north"', 'state="lost"'): "5x200",
    cloud("fleetfed_fleet_devices", 'site="empty"', 'state="lost"'): "0x200",
    cloud("fleetfed_contributions_total"): "0+95x200",
    cloud("fleetfed_site_model_lag_versions", 'site="north"'): "1x200",
    cloud("fleetfed_model_loss", 'data="validation"'): "1-0.004x200",
    cloud("fleetfed_updates_rejected_total", 'reason="late"', 'failure="dropout"'): "0+1x200",
    cloud("fleetfed_updates_rejected_total", 'reason="duplicate"', 'failure="none"'): "0+100x200",
    cloud("fleetfed_quarantined_devices"): "0x200",
    cloud("fleetfed_suspected_devices"): "0x200",
    north("fleetfed_failures_total", 'failure="poisoning"'): "1x200",
    cloud("fleetfed_masked_sums_total", 'result="revealed"'): "0+1x200",
    cloud("fleetfed_masked_sums_total", 'result="failed"'): "0x200",
    north("fleetfed_commits_rejected_total", 'reason="below_minimum"'): "0x200",
    cloud("fleetfed_privacy_epsilon"): "3x200",
    cloud("fleetfed_privacy_epsilon_limit"): "0x200",
    north("fleetfed_connects_total", 'side="site"'): "1x200",
    north("fleetfed_disk_free_bytes"): "50x200",
    north("fleetfed_disk_size_bytes"): "100x200",
    north("fleetfed_certificate_expiry_timestamp_seconds", 'certificate="identity"'): "31536000x200",
    north("fleetfed_trust_expiry_timestamp_seconds", 'metadata="root"'): "31536000x200",
    north("fleetfed_trust_expiry_timestamp_seconds", 'metadata="timestamp"'): "86400x200",
    north("fleetfed_trust_stale"): "0x200",
}

FIRING: Final[dict[str, Series]] = {
    "FleetfedRoundsWait": {cloud("fleetfed_problem"): "1x200"},
    "FleetfedRoundsAbort": {cloud("fleetfed_consecutive_aborts"): "3x200"},
    "FleetfedParticipationLow": {cloud("fleetfed_participation_ratio"): "0.5x200"},
    "FleetfedSiteDown": {cloud("fleetfed_site_connected", 'site="north"'): "0x200"},
    "FleetfedDevicesLost": {
        cloud("fleetfed_fleet_devices", 'site="north"', 'state="ready"'): "70x200",
        cloud("fleetfed_fleet_devices", 'site="north"', 'state="lost"'): "30x200",
    },
    "FleetfedStale": {cloud("fleetfed_site_model_lag_versions", 'site="north"'): "5x200"},
    "FleetfedModelDiverged": {cloud("fleetfed_model_diverged"): "1x200", cloud("fleetfed_problem"): "1x200"},
    "FleetfedReleaseRolledBack": {cloud("fleetfed_release_rolled_back"): "1x200"},
    "FleetfedReleaseHeldBack": {cloud("fleetfed_release_held_back"): "1x200"},
    "FleetfedDrift": {cloud("fleetfed_data_drifted"): "1x200"},
    "FleetfedValidationLossRising": {cloud("fleetfed_model_loss", 'data="validation"'): "0.4x60 0.9x139"},
    "FleetfedFailedUpdates": {
        cloud("fleetfed_updates_rejected_total", 'reason="truncated"', 'failure="corruption"'): "0+1x200",
        cloud("fleetfed_contributions_total"): "0+4x200",
    },
    "FleetfedPoisoning": failing("poisoning", "0+1x200"),
    "FleetfedQuarantine": {cloud("fleetfed_quarantined_devices"): "1x200"},
    "FleetfedOverload": failing("overload", "0+1x200"),
    "FleetfedMaskedSumsFail": {
        cloud("fleetfed_masked_sums_total", 'result="revealed"'): "0+1x200",
        cloud("fleetfed_masked_sums_total", 'result="failed"'): "0+1x200",
    },
    "FleetfedCommitsRejected": {north("fleetfed_commits_rejected_total", 'reason="below_minimum"'): "0x170 1x29"},
    "FleetfedPrivacyBudget": {
        cloud("fleetfed_privacy_epsilon"): "7.5x200",
        cloud("fleetfed_privacy_epsilon_limit"): "8x200",
    },
    "FleetfedTargetDown": {north("up"): "0x200"},
    "FleetfedNotReady": {north("fleetfed_ready"): "0x200"},
    "FleetfedReconnects": {north("fleetfed_connects_total", 'side="upstream"'): "0+1x200"},
    "FleetfedDiskFull": {north("fleetfed_disk_free_bytes"): "5x200", north("fleetfed_disk_size_bytes"): "100x200"},
    "FleetfedCertificateExpires": {
        north("fleetfed_certificate_expiry_timestamp_seconds", 'certificate="tls"'): "86400x200",
    },
    "FleetfedTrustExpires": {north("fleetfed_trust_expiry_timestamp_seconds", 'metadata="targets"'): "86400x200"},
    "FleetfedTrustStale": {north("fleetfed_trust_stale"): "1x200"},
}
