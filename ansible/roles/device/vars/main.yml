---
device_home: /var/lib/fleetfed/device
device_tasks: "{{ device_task_data | combine(device_settings.tasks | default({})) | list }}"
device_is_replaced: "{{ inventory_hostname in replace_device | default('') | split(',') }}"
# The same data may be on other hardware, where the hub would not recognize it.
device_spent: "{{ replace_device_spent | default('all') | string }}"
device_watcher_files:
  - path: /etc/systemd/system/fleetfed-device-reload.service
    content: "{{ lookup('ansible.builtin.template', 'reload.service.j2') }}"
    mode: "0644"
  - path: /etc/systemd/system/fleetfed-device-reload.path
    content: "{{ lookup('ansible.builtin.template', 'reload.path.j2') }}"
    mode: "0644"
device_base:
  broker: "{{ operator_connection }}"
  data: "{{ {'path': '/var/lib/fleetfed/inputs/device/' ~ device_data | basename} if device_data else none }}"
