---
# Runs on the control node, because the `rotate` playbook needs the inventory and access to every broker.
- name: Look for cron
  # `command` is a builtin of the shell.
  ansible.builtin.shell: command -v crontab # noqa: command-instead-of-shell
  register: pki_crontab
  changed_when: false
  check_mode: false
  failed_when: false

- name: Check that the renewal can be scheduled
  ansible.builtin.assert:
    that: pki_crontab.rc == 0 or pki_schedule | length == 0
    fail_msg: >-
      The control node has no crontab command, so the brokers' revocation lists would expire in {{ pki_crl_days }} days.
      Install cron, or set pki_schedule to "" and run fleetfed.fleet.rotate weekly yourself.
    quiet: true

- name: Schedule the renewal of revocation lists and trust metadata
  ansible.builtin.cron:
    name: fleetfed rotate {{ pki_fleet }}
    state: "{{ 'present' if pki_schedule else 'absent' }}"
    minute: "{{ pki_times[0] }}"
    hour: "{{ pki_times[1] }}"
    day: "{{ pki_times[2] }}"
    month: "{{ pki_times[3] }}"
    weekday: "{{ pki_times[4] }}"
    # Cron mails any output, so the job prints its log only if it fails.
    job: >-
      {{ ('log=$(' ~ pki_command | map('quote') | join(' ') ~ ' 2>&1) || echo "$log"') | replace('%', '\%') }}
  vars:
    pki_times: "{{ (pki_schedule or '* * * * *').split() }}"
    pki_command: >-
      {{ ['env', 'LC_ALL=C.UTF-8', 'ANSIBLE_COLLECTIONS_PATH=' ~ (role_path ~ '/../../../../..') | realpath]
         + (['ANSIBLE_CONFIG=' ~ ansible_config_file] if ansible_config_file else [])
         + [ansible_playbook_python, '-m', 'ansible', 'playbook', 'fleetfed.fleet.rotate']
         + ansible_inventory_sources | map('regex_replace', '^', '--inventory=') | list + pki_schedule_arguments }}
  when: pki_crontab.rc == 0
