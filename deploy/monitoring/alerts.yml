# Alerting rules for Prometheus 2.4x and later: `rule_files: [alerts.yml]`; check with `promtool check rules`.
#
# severity: page (act now), ticket (act this week), info (no action needed). failure is the failure mode.
# Each alert's runbook is docs/runbooks/NAME.md, where NAME is the alert's name in lower case with dashes.
groups:
  - name: fleetfed-rounds
    rules:
      - alert: FleetfedRoundsWait
        expr: fleetfed_problem == 1 unless on (instance, task) fleetfed_model_diverged == 1
        for: 1m
        labels: {severity: page, failure: divergence}
        annotations:
          summary: Rounds are waiting for an operator
          description: Coordinator {{ $labels.instance }} will not open another round until an operator intervenes.
          runbook_url: docs/runbooks/rounds-wait.md
      - alert: FleetfedRoundsAbort
        expr: fleetfed_consecutive_aborts >= 3
        labels: {severity: page, failure: dropout}
        annotations:
          summary: Three consecutive rounds were aborted
          description: "{{ $value }} rounds have been aborted since the last committed round."
          runbook_url: docs/runbooks/rounds-abort.md

  - name: fleetfed-participation
    rules:
      - alert: FleetfedParticipationLow
        expr: fleetfed_participation_ratio < 0.7
        for: 15m
        labels: {severity: ticket, failure: dropout}
        annotations:
          summary: Participation is low
          description: Only {{ $value | humanizePercentage }} of the expected devices contributed to the latest version.
          runbook_url: docs/runbooks/participation-low.md
      - alert: FleetfedSiteDown
        # One cut uplink pages once: not per task, and not for the sites behind it.
        expr: |
          max without (task) (
            fleetfed_site_connected unless on (instance, site, task) fleetfed_site_state{state=~"unreachable|invited"}
          ) == 0
        for: 5m
        labels: {severity: page, failure: communication}
        annotations:
          summary: Site {{ $labels.site }} is disconnected
          description: The gateway at {{ $labels.site }} has not been ready for five minutes.
          runbook_url: docs/runbooks/site-down.md
      - alert: FleetfedDevicesLost
        expr: |
          sum by (site, task) (fleetfed_fleet_devices{state="lost"})
            / (sum by (site, task) (fleetfed_fleet_devices) > 0) > 0.2
          unless on (site) fleetfed_site_connected == 0
        for: 15m
        labels: {severity: ticket, failure: dropout}
        annotations:
          summary: Many devices at {{ $labels.site }} are lost
          description: "{{ $value | humanizePercentage }} of the site's devices disconnected unexpectedly."
          runbook_url: docs/runbooks/devices-lost.md
      - alert: FleetfedStale
        expr: fleetfed_site_model_lag_versions > 3 unless on (site) fleetfed_site_state{state="unreachable"}
        for: 15m
        labels: {severity: ticket, failure: version_skew}
        annotations:
          summary: Site {{ $labels.site }} has an outdated model
          description: Its gateway is {{ $value }} versions behind.
          runbook_url: docs/runbooks/stale.md

  - name: fleetfed-model
    rules:
      - alert: FleetfedModelDiverged
        expr: fleetfed_model_diverged == 1
        labels: {severity: page, failure: divergence}
        annotations:
          summary: The model diverged, and rounds are paused
          description: Applications keep their release. `fleetfed round status` shows the symptom, any new settings and how to resume.
          runbook_url: docs/runbooks/model-diverged.md
      - alert: FleetfedReleaseRolledBack
        expr: fleetfed_release_rolled_back == 1
        labels: {severity: ticket, failure: divergence}
        annotations:
          summary: A canary release was rolled back
          description: Its devices are back on the active release. `fleetfed release list` shows why.
          runbook_url: docs/runbooks/release-rolled-back.md
      - alert: FleetfedReleaseHeldBack
        expr: fleetfed_release_held_back == 1
        for: 15m
        labels: {severity: ticket, failure: divergence}
        annotations:
          summary: Many devices hold the active release back
          description: They keep their last release, and nothing is rolled back. `fleetfed release list` shows why.
          runbook_url: docs/runbooks/release-held-back.md
      - alert: FleetfedDrift
        expr: fleetfed_data_drifted == 1
        labels: {severity: ticket, failure: divergence}
        annotations:
          summary: The devices' data has drifted
          description: It differs from the release's training data. See `fleetfed round status` for details.
          runbook_url: docs/runbooks/drift.md
      - alert: FleetfedValidationLossRising
        expr: |
          fleetfed_model_loss{data="validation"} > 1.5 * min_over_time(fleetfed_model_loss{data="validation"}[6h])
          and fleetfed_model_loss{data="validation"} - min_over_time(fleetfed_model_loss{data="validation"}[6h]) > 0.1
        for: 5m
        labels: {severity: page, failure: divergence}
        annotations:
          summary: The validation loss is rising
          description: The loss is {{ $value }}, more than 50% above its six-hour minimum.
          runbook_url: docs/runbooks/validation-loss-rising.md

  - name: fleetfed-updates
    rules:
      - alert: FleetfedFailedUpdates
        expr: |
          sum(increase(fleetfed_updates_rejected_total{failure!="none"}[1h]))
          / (sum(increase(fleetfed_updates_rejected_total{failure!="none"}[1h])) + sum(increase(fleetfed_contributions_total[1h])))
          > 0.1
        for: 10m
        labels: {severity: ticket, failure: corruption}
        annotations:
          summary: Many updates are being rejected
          description: "{{ $value | humanizePercentage }} of the last hour's updates were rejected."
          runbook_url: docs/runbooks/failed-updates.md
      - alert: FleetfedPoisoning
        expr: sum(increase(fleetfed_failures_total{failure="poisoning"}[1h])) > 3
        labels: {severity: page, failure: poisoning}
        annotations:
          summary: Unauthorized messages or outlier updates detected
          description: "{{ $value }} messages in the last hour were outliers or had an invalid signature, sender or certificate."
          runbook_url: docs/runbooks/poisoning.md
      - alert: FleetfedQuarantine
        expr: fleetfed_quarantined_devices > 0 or fleetfed_suspected_devices > 0
        for: 1m
        labels: {severity: info, failure: poisoning}
        annotations:
          summary: Devices are quarantined
          description: "{{ $value }} devices are quarantined, or are left out as suspects for invalid sums."
          runbook_url: docs/runbooks/quarantine.md
      - alert: FleetfedOverload
        expr: sum by (instance) (increase(fleetfed_failures_total{failure="overload"}[30m])) > 10
        labels: {severity: ticket, failure: overload}
        annotations:
          summary: "{{ $labels.instance }} is overloaded"
          description: Resource limits were reached {{ $value }} times in 30 minutes.
          runbook_url: docs/runbooks/overload.md

  - name: fleetfed-privacy
    rules:
      - alert: FleetfedMaskedSumsFail
        expr: |
          sum(increase(fleetfed_masked_sums_total{result="failed"}[1h])) / sum(increase(fleetfed_masked_sums_total[1h])) > 0.1
        for: 5m
        labels: {severity: page, failure: privacy}
        annotations:
          summary: Secure aggregation is failing
          description: "{{ $value | humanizePercentage }} of the last hour's masked sums could not be revealed."
          runbook_url: docs/runbooks/masked-sums-fail.md
      - alert: FleetfedCommitsRejected
        expr: sum by (instance, task) (increase(fleetfed_commits_rejected_total[1h])) > 0
        labels: {severity: page, failure: privacy}
        annotations:
          summary: A gateway rejected a commit
          description: "{{ $labels.instance }} rejected a commit that would have revealed more than the plan allows."
          runbook_url: docs/runbooks/commits-rejected.md
      - alert: FleetfedPrivacyBudget
        expr: fleetfed_privacy_epsilon / (fleetfed_privacy_epsilon_limit > 0) > 0.9
        for: 1m
        labels: {severity: ticket, failure: privacy}
        annotations:
          summary: The privacy budget is nearly spent
          description: "{{ $value | humanizePercentage }} of the budget is spent. Rounds stop when it runs out."
          runbook_url: docs/runbooks/privacy-budget.md

  - name: fleetfed-communication
    rules:
      - alert: FleetfedTargetDown
        # FleetfedSiteDown pages for the processes of a site that is down, and of the sites behind it.
        expr: |
          up{job=~"fleetfed.*"} == 0
          unless on (instance) (
            last_over_time(fleetfed_build_info[7d]) and on (site) fleetfed_site_state{state=~"down|unreachable"}
          )
        for: 5m
        labels: {severity: page, failure: communication}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: The process is down, or its [monitoring] listen address is unreachable.
          runbook_url: docs/runbooks/target-down.md
      - alert: FleetfedNotReady
        expr: |
          fleetfed_ready == 0
          unless on (instance) (fleetfed_build_info and on (site) fleetfed_site_state{state=~"down|unreachable"})
        for: 5m
        labels: {severity: page, failure: communication}
        annotations:
          summary: "{{ $labels.instance }} is running but not ready"
          description: Check /readyz on {{ $labels.instance }} for the reason.
          runbook_url: docs/runbooks/not-ready.md
      - alert: FleetfedReconnects
        expr: sum by (instance, side) (increase(fleetfed_connects_total[30m])) > 6
        labels: {severity: ticket, failure: communication}
        annotations:
          summary: "{{ $labels.instance }} keeps reconnecting"
          description: "Its {{ $labels.side }} link connected {{ $value }} times in 30 minutes."
          runbook_url: docs/runbooks/reconnects.md

  - name: fleetfed-capacity
    rules:
      - alert: FleetfedDiskFull
        expr: fleetfed_disk_free_bytes / fleetfed_disk_size_bytes < 0.1
        for: 5m
        labels: {severity: page, failure: overload}
        annotations:
          summary: The disk on {{ $labels.instance }} is nearly full
          description: "Only {{ $value | humanizePercentage }} is free. A full disk stops the service."
          runbook_url: docs/runbooks/disk-full.md

  - name: fleetfed-expiry
    rules:
      - alert: FleetfedCertificateExpires
        # An enrolled device renews halfway through its lifetime, so it may routinely have less than 60 days left.
        expr: >-
          fleetfed_certificate_expiry_timestamp_seconds - time() < 14 * 86400
          or (fleetfed_certificate_expiry_timestamp_seconds - time() < 60 * 86400
          unless on (job, instance) fleetfed_build_info{role="device"})
        for: 1m
        labels: {severity: ticket, failure: version_skew}
        annotations:
          summary: A certificate on {{ $labels.instance }} expires soon
          description: Its {{ $labels.certificate }} certificate has {{ $value | humanizeDuration }} left.
          runbook_url: docs/runbooks/certificate-expires.md
      - alert: FleetfedTrustExpires
        expr: (fleetfed_trust_expiry_timestamp_seconds{metadata=~"root|targets|devices"} > 0) - time() < 60 * 86400
        for: 1m
        labels: {severity: ticket, failure: version_skew}
        annotations:
          summary: The {{ $labels.metadata }} metadata expires soon
          description: "It expires in {{ $value | humanizeDuration }}. No round can complete after that."
          runbook_url: docs/runbooks/trust-expires.md
      - alert: FleetfedTrustStale
        expr: fleetfed_trust_stale == 1
        for: 5m
        labels: {severity: page, failure: version_skew}
        annotations:
          summary: The trust metadata on {{ $labels.instance }} is stale
          description: The metadata may be outdated, so this service cannot complete rounds.
          runbook_url: docs/runbooks/trust-stale.md
