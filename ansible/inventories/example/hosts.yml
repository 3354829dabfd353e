---
# One machine per line; a machine may be in several groups. Names are ids: 1 to 48 characters from a-z 0-9 _ -
all:
  children:
    authority:
      hosts:
        # The control node itself; or a dedicated machine with backups.
        localhost:
          ansible_connection: local
          ansible_python_interpreter: "{{ ansible_playbook_python }}"
    enrollers:
      hosts:
        hub:
    brokers:
      hosts:
        hub:
    # Not on the host of the authority, the enrollment service or a gateway: that host could read individual updates.
    coordinators:
      hosts:
        cloud:
    gateways:
      hosts:
        g-north:
          gateway_site: north
    # At least five per site, unless fleetfed_policy allows a smaller cohort.
    devices:
      hosts:
        d-[1:3]:
          device_site: north
          device_owner: ward-1
        d-[4:6]:
          device_site: north
          device_owner: ward-2
    monitoring:
      hosts:
        cloud:
