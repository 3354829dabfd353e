---
- name: Check whether the release is already installed
  ansible.builtin.stat:
    path: "{{ common_prefix }}/{{ common_release }}/.installed"
  register: common_there
  when: common_release | length > 0

- name: Prepare the wheel
  ansible.builtin.include_tasks: wheel.yml
  when:
    - common_wheel_file is not defined
    - not (common_there.stat.exists | default(false))

- name: Name the release
  ansible.builtin.set_fact:
    common_release_name: "{{ common_release or (common_wheel_file | basename).split('-')[1] }}"

- name: Install it alongside the others
  ansible.builtin.include_tasks: install.yml
  when: not (common_there.stat.exists | default(false))

- name: Find the current release
  ansible.builtin.stat:
    path: "{{ common_prefix }}/current"
  register: common_current

- name: Activate the release
  ansible.builtin.file:
    src: "{{ common_release_name }}"
    dest: "{{ common_prefix }}/current"
    state: link
    owner: "{{ common_owner }}"
    follow: false
    # In check mode the link's target may not be installed yet.
    force: "{{ ansible_check_mode }}"

- name: Find old releases
  ansible.builtin.find:
    paths: "{{ common_prefix }}"
    file_type: directory
    excludes:
      - wheels
      - cache
  register: common_releases

- name: Remove releases not kept for rollback
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: >-
    {{ ((common_releases.files | sort(attribute='mtime', reverse=true) | map(attribute='path'))
        | reject('equalto', common_prefix ~ '/' ~ common_release_name))[([common_keep - 1, 0] | max):]
       | reject('equalto', common_current.stat.lnk_source | default('')) }}
