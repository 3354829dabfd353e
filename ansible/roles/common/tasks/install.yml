---
# Installs the wheel in /opt/fleetfed/NAME, or completes the release common_installed. Sets common_name.
- name: Build or inspect the wheel on the control node
  fleetfed.fleet.wheel:
    source: "{{ common_source }}"
    wheel: "{{ common_wheel }}"
  register: common_built
  when: common_installed == ''

- name: Name the release
  ansible.builtin.set_fact:
    common_name: "{{ common_installed or common_built.release }}"

- name: Copy the wheel and the locked versions
  ansible.builtin.copy:
    src: "{{ item }}"
    dest: /opt/fleetfed/{{ common_name }}/
    mode: "0644"
    directory_mode: "0755"
  loop: "{{ [] if common_installed else [common_built.path, 'constraints.txt'] }}"

- name: Install it in a virtual environment
  ansible.builtin.script:
    cmd: install.sh {{ ([common_name, common_extras | join(',')] + common_pip_arguments) | map('quote') | join(' ') }}
    creates: /opt/fleetfed/{{ common_name }}/.installed-{{ common_extras | join(',') }}
  environment: "{{ common_environment }}"
  register: common_pip
  until: common_pip is succeeded
  retries: 2
