---
fleetfed_fleet: acme
# The output of `make packages` on the control node.
common_packages: "{{ lookup('ansible.builtin.env', 'PWD') }}/dist"
# Optional packages, which `make packages` must have built.
# common_data_extras: [audio, images, parquet]
# common_coordinator_extras: [postgres, privacy, s3]
# A built-in model, or a file on the control node.
coordinator_model: digits
device_settings:
  data:
    # Replace this with a file or directory that is already on the device. Use device_data to copy a file.
    path: /var/lib/camera/digits.npz

# Fewer round trips, and patience with slow hosts.
ansible_pipelining: true
ansible_ssh_timeout: 60
