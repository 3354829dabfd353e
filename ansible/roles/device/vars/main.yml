---
device_home: /var/lib/fleetfed/device
device_tasks: "{{ device_task_data | combine(device_settings.tasks | default({})) | list }}"
device_wanted: {id: "{{ device_id }}", site: "{{ device_site }}", owner: "{{ device_owner }}"}
device_difference: >-
  {{ device_wanted | fleetfed.fleet.device_difference(operator_members, device_hosts[device_id] | default([]), device_sites) }}
device_base:
  broker: "{{ operator_connection }}"
  data: "{{ {'path': '/var/lib/fleetfed/inputs/device/' ~ device_data | basename} if device_data else none }}"
