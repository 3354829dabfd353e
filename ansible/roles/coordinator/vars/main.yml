---
coordinator_shipped: "{{ common_prefix }}/current/lib/python3*/site-packages/fleetfed/models/zoo"
coordinator_policy: "{{ fleetfed_policy | default({}) }}"
coordinator_mode: >-
  {{ coordinator_settings.rounds.aggregation.mode
     | default('secure' if 'secure' in coordinator_policy.modes | default(['secure']) else 'plain') }}
coordinator_aggregation:
  plain:
    mode: plain
  secure: >-
    {{ coordinator_policy | dict2items | selectattr('key', 'in', ['minimum_cohort', 'minimum_owners']) | items2dict
       | combine({'mode': 'secure'}) }}
coordinator_base:
  identity: identity
  state: state
  broker: "{{ common_broker }}"
  model:
    file: model.tflite
  rounds:
    aggregation: "{{ coordinator_aggregation[coordinator_mode] }}"
coordinator_held_out:
  validation:
    path: validation.npz
coordinator_answers:
  monitoring:
    listen: "{{ coordinator_metrics }}"
coordinator_store: "{{ coordinator_settings.storage.blobs | default('') | regex_replace('^file://', '') }}"
# The unit makes the rest of the file system read-only.
coordinator_store_access:
  - ReadWritePaths="{{ coordinator_store }}"
