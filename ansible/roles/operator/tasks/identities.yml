---
# Sets operator_device and operator_site_ids to the identities that end with a host, and fails if the fleet needs them.
# The host may be off or compromised, so nothing is taken from it.

# A key directory from a backup may lack revocations, which decide a device's current ID. The fleet need not answer.
- name: Exchange the revocation list with the fleet
  fleetfed.fleet.operator:
    argv: [revoke]
  changed_when: false
  failed_when: false

- name: List the members
  ansible.builtin.import_tasks: members.yml

- name: Find the host's identities
  vars:
    operator_first_id: "{{ device_id | default(operator_device_id) }}"
    operator_namesakes: "{{ (groups.devices | fleetfed.fleet.hosts_by_device_id(hostvars))[operator_first_id] }}"
    operator_site: "{{ gateway_site if 'gateways' in group_names else '' }}"
  ansible.builtin.set_fact:
    operator_device: "{{ operator_first_id | fleetfed.fleet.device_identity(operator_listing, operator_namesakes) if 'devices' in group_names else {} }}"
    operator_site_ids: "{{ operator_site | fleetfed.fleet.site_identities(operator_members, operator_network.brokers) }}"
    operator_other_hosts: >-
      {{ groups.gateways | default([]) | map('extract', hostvars) | selectattr('gateway_site', 'eq', operator_site)
         | map(attribute='inventory_hostname') | reject('eq', inventory_hostname) }}

- name: Check that the device's ID is only this host's
  ansible.builtin.assert:
    that: operator_device.problem == ''
    fail_msg: "{{ operator_device.problem }}"
    quiet: true
  when: operator_device != {}

- name: Leave the site's identities to the host that has taken it over
  when: operator_site_ids | length > 0 and operator_other_hosts | length > 0
  block:
    # Another host's word must not cancel a revocation that the operator has asked for.
    - name: Check that the site's gateway is not meant
      ansible.builtin.assert:
        that: not decommission_with_members | default(false) | bool
        fail_msg: >-
          {{ operator_other_hosts | join(' and ') }} also has the gateway_site {{ gateway_site }}. If it has taken the site over, omit
          decommission_with_members. To revoke {{ operator_site_ids[0] }}, remove that host from the group gateways.
        quiet: true

    - name: Ask the site's other hosts for their gateway
      ansible.builtin.shell:
        cmd: cat /var/lib/fleetfed/config/gateway/joined.json /var/lib/fleetfed/container/joined.json 2>/dev/null || true
      delegate_to: "{{ item }}"
      loop: "{{ operator_other_hosts }}"
      register: operator_records
      changed_when: false
      check_mode: false
      ignore_unreachable: true

    - name: Check that one of them runs it
      vars:
        operator_pattern: '"id": ?"{{ operator_site_ids[0] }}"'
      ansible.builtin.assert:
        that: operator_records.results | map(attribute='stdout', default='') | select('search', operator_pattern) | length > 0
        fail_msg: >-
          {{ operator_other_hosts | join(' and ') }} also has the gateway_site {{ gateway_site }}, but did not confirm that it runs
          {{ operator_site_ids[0] }}. To move the site there, first run the playbook site with -e replace_gateway={{ operator_other_hosts[0] }}.
          If {{ inventory_hostname }} is the site's only gateway, remove the other host from the group gateways.
        quiet: true

    - name: Keep the site's identities
      ansible.builtin.set_fact:
        operator_site_ids: []

- name: Check that no member needs its gateway
  vars:
    operator_devices: "{{ gateway_site | fleetfed.fleet.devices_at(operator_listing, groups.devices | default([]), hostvars) }}"
    operator_children: >-
      {{ operator_members | selectattr('role', 'eq', 'gateway') | rejectattr('revoked') | selectattr('upstream', 'eq', gateway_site)
         | map(attribute='id') }}
    operator_dependents: "{{ [operator_children, operator_devices] | flatten | reject('eq', operator_device.id | default('')) }}"
  ansible.builtin.assert:
    that: operator_dependents | length == 0
    fail_msg: >-
      The site {{ gateway_site }} still has members, which would lose their gateway: {{ operator_dependents | join(', ') }}.
      Move or decommission them first. If the gateway is stolen, or the site gets a new one, pass -e decommission_with_members=true
    quiet: true
  when: operator_site_ids | length > 0 and not decommission_with_members | default(false) | bool
