---
- name: Read the free space and the time
  ansible.builtin.command:
    argv:
      - sh
      - -c
      - df --output=avail -BM /opt | tail -n 1 | tr -dc 0-9; echo; date +%s; echo "$0"; timedatectl show -p NTPSynchronized --value || true
      - "{{ now(fmt='%s') }}"
  register: common_seen
  changed_when: false
  check_mode: false

# The host read its clock at some moment between the start of that task and now. Slow hosts only widen the interval.
- name: Check the host
  vars:
    common_clock: "{{ common_seen.stdout_lines[1] }}"
    common_checks:
      - ok: "{{ ansible_facts.os_family | default(ansible_facts.distribution) == 'Debian' and ansible_facts.service_mgr == 'systemd' }}"
        problem: It runs {{ ansible_facts.distribution }}, but needs Debian, Raspberry Pi OS or Ubuntu with systemd.
      - ok: "{{ common_seen.stdout_lines[0] | int >= common_minimum_free_mb | int }}"
        problem: It has {{ common_seen.stdout_lines[0] }} MB left in /opt, but needs {{ common_minimum_free_mb }}.
      - ok: "{{ common_seen.stdout_lines[2] | int - 30 <= common_clock | int <= now(fmt='%s') | int + 30 }}"
        problem: Its clock is off by more than 30 s.
      - ok: "{{ not common_require_ntp | bool or common_seen.stdout_lines[-1] == 'yes' }}"
        problem: Its clock is not synchronized. Install systemd-timesyncd or chrony.
  ansible.builtin.assert:
    that: common_checks | rejectattr('ok') | length == 0
    fail_msg: "{{ inventory_hostname }} cannot run FleetFed. {{ common_checks | rejectattr('ok') | map(attribute='problem') | join(' ') }}"
    quiet: true
