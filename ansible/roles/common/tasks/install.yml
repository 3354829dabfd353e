---
- name: Create the directories
  ansible.builtin.file:
    path: "{{ item }}"
    state: directory
    owner: "{{ common_owner }}"
    mode: "0755"
  loop:
    - "{{ common_prefix }}"
    - "{{ common_prefix }}/wheels"

- name: Check what is installed
  ansible.builtin.slurp:
    path: "{{ common_prefix }}/{{ common_release_name }}/.installed"
  register: common_installed
  failed_when: false

# PySocks is one small module. With it, a host can be given a proxy later without reaching PyPI.
- name: Choose the extras
  ansible.builtin.set_fact:
    common_all_extras: "{{ (common_extras + ['proxy']) | unique | sort | join(',') }}"

- name: Compare with the requested release
  ansible.builtin.set_fact:
    common_wanted: "{{ common_wheel_seen.stat.checksum }} {{ common_all_extras }}"
    common_found: "{{ (common_installed.content | default('')) | b64decode | trim }}"

- name: Refuse to change a release that is in use
  ansible.builtin.assert:
    that: common_found == '' or common_found.split(' ')[0] == common_wheel_seen.stat.checksum
    fail_msg: >-
      {{ common_prefix }}/{{ common_release_name }} was installed from a different wheel with the same version. Increase
      the version, or set common_release to a new name.
    quiet: true

- name: Install it
  when: common_found != common_wanted
  block:
    - name: Copy the wheel
      ansible.builtin.copy:
        src: "{{ common_wheel_file }}"
        dest: "{{ common_prefix }}/wheels/"
        owner: "{{ common_owner }}"
        mode: "0644"

    - name: Copy the locked versions
      ansible.builtin.copy:
        src: "{{ common_constraints }}"
        dest: "{{ common_prefix }}/wheels/constraints.txt"
        owner: "{{ common_owner }}"
        mode: "0644"
      when: common_constraints | length > 0

    - name: Create a virtual environment
      ansible.builtin.command:
        argv:
          - "{{ common_python }}"
          - -m
          - venv
          - "{{ common_prefix }}/{{ common_release_name }}"
        creates: "{{ common_prefix }}/{{ common_release_name }}/bin/pip"

    - name: Install the wheel and its dependencies
      ansible.builtin.command:
        argv: >-
          {{ [common_prefix ~ '/' ~ common_release_name ~ '/bin/pip', 'install', '--quiet', '--disable-pip-version-check']
             + (['--cache-dir', common_prefix ~ '/cache'] if common_pip_cache else ['--no-cache-dir']) + common_pip_arguments +
             (['--constraint', common_prefix ~ '/wheels/constraints.txt'] if common_constraints | length > 0 else []) +
             ['fleetfed[' ~ common_all_extras ~ '] @ file://' ~
              (common_prefix ~ '/wheels/' ~ (common_wheel_file | basename)) | urlencode] }}
      register: common_pip
      changed_when: true
      retries: 3
      delay: 5
      until: common_pip is succeeded or ansible_check_mode

    - name: Record what is installed
      ansible.builtin.copy:
        content: "{{ common_wanted }}\n"
        dest: "{{ common_prefix }}/{{ common_release_name }}/.installed"
        owner: "{{ common_owner }}"
        mode: "0644"
      when: not ansible_check_mode
