---
# Called with common_service_name.
- name: Check the health of {{ common_service_name }}
  ansible.builtin.command:
    argv:
      - sh
      - -c
      - "{{ common_unhealthy }}"
      - sh
      - "{{ common_service_name }}"
      - "{{ common_program.status | default('') }}"
      - "{{ common_prefix }}"
      - "{{ common_program.settings | default('') }}"
  vars:
    common_program: "{{ common_programs | selectattr('name', 'equalto', common_service_name) | first | default({}) }}"
  register: common_well
  changed_when: false
  until: common_well.rc == 0
  retries: "{{ [common_start_seconds // 3, 1] | max }}"
  delay: 3
  check_mode: false
  failed_when: common_well.rc != 0 and not ansible_check_mode
