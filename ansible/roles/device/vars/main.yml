---
device_home: /var/lib/fleetfed-device
device_base:
  identity: identity
  state: state
  broker: "{{ common_broker }}"
  release:
    group: fleetfed-device
device_tasks: "{{ device_task_data | combine(device_settings.tasks | default({})) | list }}"
device_copied:
  data:
    path: data.npz
