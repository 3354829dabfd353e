---
# Waits until a service is connected and healthy. `started` alone does not detect a crash loop.
- name: Start {{ common_healthy }}
  ansible.builtin.systemd_service:
    name: "{{ common_healthy }}"
    state: started
    enabled: true
    daemon_reload: true
    no_block: true

- name: Ensure that it runs the current release
  ansible.builtin.include_tasks: fresh.yml
  vars:
    common_fresh:
      - "{{ common_healthy }}"
  when: common_programs | selectattr('name', 'equalto', common_healthy) | length > 0

- name: Wait for a healthy {{ common_healthy }}
  ansible.builtin.include_tasks: well.yml
  vars:
    common_service_name: "{{ common_healthy }}"
