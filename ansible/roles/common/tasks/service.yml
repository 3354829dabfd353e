---
# A hardened unit. Called by the other roles with common_service: name, description, user, exec and any overrides.
- name: Write the unit
  ansible.builtin.template:
    src: service.j2
    dest: /etc/systemd/system/{{ common_service.name }}.service
    owner: root
    group: root
    mode: "0644"
  notify:
    - Reload systemd
    - "{{ common_service.notify }}"
