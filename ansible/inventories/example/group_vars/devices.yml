---
device_settings:
  data:
    # A file that is already on the device. Use device_data to copy one.
    path: /var/lib/sensor/windows.npz
