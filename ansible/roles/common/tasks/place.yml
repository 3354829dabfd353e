---
# Called with `public: true` by plays whose hosts are already prepared.
- name: Locate the releases
  ansible.builtin.assert:
    that: common_prefix | length > 0
    quiet: true
