---
# Called with `public: true` by roles that read from the authority's machine themselves.
- name: Set the authority's location
  ansible.builtin.assert:
    that: pki_directory | length > 0
    quiet: true
