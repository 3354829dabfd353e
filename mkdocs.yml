site_name: FleetFed
site_description: Federated learning for IoT fleets over MQTT
strict: true
exclude_docs: |
  *.py
  __pycache__

hooks:
  - docs/hooks.py

extra_javascript:
  - search.js

extra_css:
  - extra.css

theme:
  name: material
  font: false
  features:
    - content.code.copy
    - navigation.footer
    - navigation.indexes
    - navigation.tabs
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      toggle: { icon: material/weather-night, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      toggle: { icon: material/weather-sunny, name: Switch to light mode }

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - admonition
  - attr_list
  - mkdocs-click
  - pymdownx.snippets:
      check_paths: true
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
  - toc:
      permalink: true

plugins:
  - meta
  - search:
      separator: '[\s\-,;?()]+'
  - mkdocstrings:
      handlers:
        python:
          paths: [.hatch/editable]
          options:
            show_root_heading: true
            show_root_full_path: false
            show_source: false
            separate_signature: true
            members_order: source
            heading_level: 3
            docstring_options:
              warnings: false

nav:
  - Home: index.md
  - faq.md
  - Tutorials:
      - tutorials/sensors.md
      - tutorials/simulate.md
      - tutorials/local-fleet.md
      - tutorials/your-model.md
      - tutorials/deployed-model.md
      - tutorials/wrist.md
      - tutorials/raspberry-pi.md
      - tutorials/from-flower.md
  - How-to guides:
      - Deploy:
          - how-to/set-up.md
          - how-to/packages.md
          - how-to/one-machine.md
          - how-to/ansible.md
          - how-to/containers.md
          - how-to/sites.md
          - how-to/enrollment.md
          - how-to/brokers.md
          - how-to/rabbitmq.md
          - how-to/networks.md
          - how-to/timers.md
          - how-to/workers.md
      - Models:
          - how-to/models.md
          - how-to/tflite.md
          - how-to/object-detectors.md
          - how-to/convert.md
          - how-to/pytorch.md
          - how-to/pretrained.md
          - how-to/forecasts.md
          - how-to/trainers.md
      - Data:
          - how-to/data.md
          - how-to/statistics.md
      - Sensors:
          - how-to/sensors.md
          - how-to/backtest.md
      - Rounds:
          - how-to/rounds.md
          - how-to/python.md
          - how-to/participation.md
          - how-to/robust-aggregation.md
          - how-to/metrics.md
          - how-to/compare.md
          - how-to/tracking.md
          - how-to/tasks.md
          - how-to/mqtt.md
          - how-to/functions.md
      - Privacy:
          - how-to/differential-privacy.md
          - how-to/policy.md
          - how-to/device-owner.md
      - Applications:
          - how-to/applications.md
          - how-to/releases.md
          - how-to/export.md
      - Operate:
          - how-to/dashboard.md
          - how-to/monitoring.md
          - how-to/drift.md
          - how-to/costs.md
          - how-to/members.md
          - how-to/keys.md
          - how-to/audit.md
          - how-to/backup.md
          - how-to/standby.md
          - how-to/upgrade.md
          - how-to/troubleshoot.md
      - Runbooks: runbooks/README.md
  - Concepts:
      - concepts/architecture.md
      - concepts/rounds.md
      - concepts/stragglers.md
      - concepts/compression.md
      - concepts/privacy.md
      - concepts/trust.md
      - concepts/threat-model.md
      - concepts/data-protection.md
      - concepts/scaling.md
      - concepts/limitations.md
  - Reference:
      - reference/stability.md
      - reference/api.md
      - reference/cli.md
      - reference/settings.md
      - reference/metrics.md
      - reference/control.md
      - reference/trust.md
      - reference/privacy.md
      - reference/brokers.md
      - reference/storage.md
      - reference/protocol.md
      - reference/wire.md
      - reference/quantization.md
      - reference/glossary.md
  - Project:
      - Benchmarks: benchmarks.md
      - Decision records:
          - adr/0001-sign-a-header-not-a-message.md
          - adr/0002-every-tier-looks-the-same.md
          - adr/0003-quorum-is-resolved-where-the-devices-are.md
          - adr/0004-the-training-graph-is-written-out.md
          - adr/0005-one-level-is-a-multiple-of-the-rms.md
          - adr/0006-a-broker-of-our-own.md
          - adr/0007-the-whole-file-only-now-and-then.md
          - adr/0008-noise-is-integers-and-the-clip-is-in-levels.md
          - adr/0009-trust-metadata-is-tufs.md
          - adr/0010-masked-updates-are-count-sketches.md
          - adr/0011-updates-do-not-pass-through-paho.md
          - adr/0012-any-model-is-traced-and-walked-backwards.md
          - adr/0013-one-mqtt-client-of-our-own.md
          - adr/0014-paho-for-members-aiomqtt-for-operators.md
          - adr/0015-devices-get-deltas-of-signed-messages.md
          - adr/0016-ordinary-files-are-differentiated-directly.md

# The index of the runbooks links to each.
not_in_nav: runbooks/*
