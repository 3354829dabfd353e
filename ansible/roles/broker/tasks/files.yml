---
# The enrollment service keeps this directory up to date. A broker on the same host reads it.
- name: Create the broker's group
  ansible.builtin.group:
    name: mosquitto
    system: true

- name: Create the directory for CAs, revocation lists and the access list
  ansible.builtin.file:
    path: /var/lib/fleetfed-broker-files
    state: directory
    owner: "{{ broker_files_owner | default('root') }}"
    group: mosquitto
    mode: "2750"
