---
- name: Check the inventory
  ansible.builtin.assert:
    that:
      - fleetfed_fleet is defined
      - fleetfed_fleet is match('^[a-z0-9_-]{1,48}$')
      - inventory_hostname is match('^[a-z0-9_.-]{1,253}$')
    fail_msg: "fleetfed_fleet must be 1 to 48 characters from a-z 0-9 _ -"
    quiet: true

- name: Check the system
  ansible.builtin.assert:
    that:
      - ansible_facts['distribution'] == 'Debian'
      - ansible_facts['distribution_major_version'] | int >= common_minimum_debian
      - ansible_facts['service_mgr'] == 'systemd'
      - ansible_facts['systemd']['version'] | int >= common_minimum_systemd
    fail_msg: >-
      {{ inventory_hostname }} has {{ ansible_facts['distribution'] }} {{ ansible_facts['distribution_version'] }} with
      {{ ansible_facts['service_mgr'] }} {{ (ansible_facts['systemd'] | default({}))['version'] | default('') }}:
      Debian {{ common_minimum_debian }} with systemd {{ common_minimum_systemd }} or newer is needed
    quiet: true

- name: Check Python
  ansible.builtin.assert:
    that: ansible_facts['python_version'] is version(common_minimum_python, '>=')
    fail_msg: "{{ inventory_hostname }} has Python {{ ansible_facts['python_version'] }}, but needs {{ common_minimum_python }}"
    quiet: true

- name: Read the free space and the time
  ansible.builtin.command:
    argv:
      - sh
      - -c
      - df --output=avail -BM / | tail -n 1 | tr -dc 0-9; echo; date +%s; timedatectl show -p NTPSynchronized --value || true
  register: common_seen
  changed_when: false
  check_mode: false

- name: Check the free space
  ansible.builtin.assert:
    that: common_seen.stdout_lines[0] | int >= common_minimum_free_mb
    fail_msg: "{{ inventory_hostname }} has {{ common_seen.stdout_lines[0] }} MB left on /, but needs {{ common_minimum_free_mb }}"
    quiet: true

- name: Check the clock
  ansible.builtin.assert:
    that:
      - ((common_seen.stdout_lines[1] | int) - (now(fmt='%s') | int)) | abs <= common_clock_tolerance
      - not common_require_ntp or common_seen.stdout_lines[2] | default('') == 'yes'
    fail_msg: >-
      {{ inventory_hostname }}'s clock is off by more than {{ common_clock_tolerance }} s, or is not synchronized.
      Certificates and rounds need accurate time. Install systemd-timesyncd or chrony
    quiet: true
