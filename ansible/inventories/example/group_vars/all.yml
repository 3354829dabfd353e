---
fleetfed_fleet: acme
# The source tree on the control node. To use a prebuilt wheel, set common_wheel instead.
common_source: "{{ lookup('ansible.builtin.env', 'PWD') }}"
# A built-in model, or a file on the control node.
coordinator_model: digits
device_settings:
  data:
    # A file that is already on the device. Use device_data to copy one.
    path: /var/lib/sensor/windows.npz

# Fewer round trips, and patience with slow hosts.
ansible_pipelining: true
ansible_ssh_timeout: 60
