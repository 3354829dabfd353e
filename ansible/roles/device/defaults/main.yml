---
device_id: "{{ inventory_hostname if inventory_hostname is match('^d-') else 'd-' ~ inventory_hostname }}"
device_enrollment_url: "{{ fleetfed_enrollment_url }}"
device_token: ""
device_token_lifetime: 12h
device_hardware: ""
device_broker_host: "{{ fleetfed_broker_host }}"
device_broker_port: "{{ fleetfed_broker_port | default(8883) }}"
device_broker: {}
device_data: ""
device_task_data: {}
device_settings: {}
device_accelerators: []
device_readers: []
device_application: ""
device_memory: 768M
