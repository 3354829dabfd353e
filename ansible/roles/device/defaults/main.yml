---
device_id: "{{ operator_device_id }}"
device_site: ""
device_owner: ""
device_join_arguments: []
device_data: ""
device_task_data: {}
device_settings: {}
device_readers: []
device_application: ""
device_unit: []
