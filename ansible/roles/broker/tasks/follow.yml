---
- name: Locate the releases
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: place
    public: true

- name: Locate the authority
  ansible.builtin.include_role:
    name: fleetfed.fleet.pki
    tasks_from: place
    public: true

- name: Deploy the configuration
  ansible.builtin.include_tasks: settings.yml

- name: Copy the lists
  ansible.builtin.include_tasks: lists.yml

- name: Apply pending changes
  ansible.builtin.meta: flush_handlers

# On the enrollment service's host a path unit does this too, but the play must not end before it has happened.
- name: Reload the broker's lists
  ansible.builtin.systemd_service:
    name: fleetfed-broker
    state: reloaded
  changed_when: false
  when: broker_files != '/etc/fleetfed/broker/files'
