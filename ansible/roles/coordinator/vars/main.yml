---
coordinator_policy: "{{ fleetfed_policy | default({}) }}"
coordinator_base:
  broker: "{{ operator_connection }}"
  monitoring: "{{ {'listen': coordinator_metrics} if coordinator_metrics else {} }}"
  validation: "{{ {'path': '/var/lib/fleetfed/inputs/coordinator/' ~ coordinator_validation | basename} if coordinator_validation else none }}"
  rounds:
    aggregation: >-
      {{ coordinator_policy | dict2items | selectattr('key', 'in', ['minimum_cohort', 'minimum_owners']) | items2dict
         if 'secure' in coordinator_policy.modes | default(['secure']) else {'mode': 'plain'} }}
coordinator_cards: "{{ coordinator_task_models.values() | map('regex_replace', '[^.]+$', 'card') }}"
