---
- name: Locate the releases
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: place
    public: true

- name: Copy the authority's public files
  ansible.builtin.include_role:
    name: fleetfed.fleet.pki
    tasks_from: deliver
    public: true
  vars:
    pki_from: "{{ pki_directory }}/enrollment/authority"
    pki_to: /var/lib/fleetfed-enroller/authority
    pki_owner: fleetfed-enroller
    pki_notify: Restart the enrollment service

- name: Apply pending changes
  ansible.builtin.meta: flush_handlers
