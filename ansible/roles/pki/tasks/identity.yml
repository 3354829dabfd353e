---
# Copies a member's identity to its host. Called with pki_base, pki_to, pki_owner, pki_notify.
- name: Find the identity
  ansible.builtin.include_tasks: current.yml

- name: Copy the identity
  ansible.builtin.include_tasks: deliver.yml
  vars:
    pki_from: "{{ pki_directory }}/keys/identities/{{ pki_current }}"
  when: pki_current | length > 0
