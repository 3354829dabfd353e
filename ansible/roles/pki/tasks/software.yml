---
- name: Install FleetFed for the authority
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: release
  vars:
    common_prefix: "{{ pki_software }}"
    common_owner: "{{ omit }}"
    common_python: "{{ pki_python }}"
    common_extras:
      - coordinator
      - privacy
