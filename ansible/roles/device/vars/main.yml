---
device_home: /var/lib/fleetfed/device
device_tasks: "{{ device_task_data | combine(device_settings.tasks | default({})) | list }}"
device_base:
  broker: "{{ operator_connection }}"
  data: "{{ {'path': '/var/lib/fleetfed/inputs/device/' ~ device_data | basename} if device_data else none }}"
