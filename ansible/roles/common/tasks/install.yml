---
# Installs the packages that the host lacks. With common_upgrade, it upgrades a host that has FleetFed instead.
- name: Read the architecture and the installed packages
  ansible.builtin.shell:
    cmd: dpkg --print-architecture; dpkg-query --show --showformat '${db:Status-Status} ${Package}\n' 'fleetfed*' || true
  register: common_dpkg
  changed_when: false
  check_mode: false
  # The host's answer selects files on the control node.
  failed_when: common_dpkg.stdout is not match('(amd64|arm64|armhf)(\s[a-z-]+ fleetfed[a-z0-9-]*)*$')

- name: Install
  when: common_selected | length > 0 and (not common_upgrade | default(false) or common_present | length > 0)
  block:
    # The files stay on the host, so that an upgrade copies only those that have changed.
    - name: Create the directory for the packages
      ansible.builtin.file:
        path: /var/cache/fleetfed
        state: directory
        mode: "0755"

    - name: Copy the packages
      vars:
        common_pattern: "{{ common_packages | expanduser | realpath }}/{{ common_architecture }}/{{ item }}_*.deb"
        common_found: "{{ query('ansible.builtin.fileglob', common_pattern) }}"
      ansible.builtin.copy:
        src: "{{ common_found[0] if common_found | length == 1 else undef('Expected one ' ~ common_pattern ~ '. Run `make packages`.') }}"
        dest: /var/cache/fleetfed/{{ item }}.deb
        mode: "0644"
      loop: "{{ common_selected }}"

    # The module `apt` would need python3-apt, which a host without a network cannot get.
    - name: Let the package manager try them # noqa: command-instead-of-module
      vars:
        common_apt: >-
          apt-get install --yes --allow-downgrades --no-install-recommends --no-remove -o DPkg::Lock::Timeout=300 -o Dpkg::Use-Pty=0
          {{ common_selected | map('regex_replace', '^(.+)$', '/var/cache/fleetfed/\1.deb') | map('quote') | join(' ') }}
        common_apt_environment:
          DEBIAN_FRONTEND: noninteractive
          LC_ALL: C.UTF-8
          FLEETFED_UPGRADE_TIMEOUT: "{{ common_start_seconds }}"
          FLEETFED_UPGRADE_SOAK: "{{ common_soak_seconds }}"
      ansible.builtin.shell:
        stdin: "{{ common_environment | combine(common_apt_environment) | fleetfed.fleet.to_exports }}"
        cmd: |
          {{ common_read_environment }}
          # After a power cut, apt does nothing until dpkg has finished its journal.
          [ -z "$(ls /var/lib/dpkg/updates)" ] || dpkg --configure --pending
          {{ common_apt }} --download-only >/dev/null 2>&1 || apt-get update
          {{ common_apt }}
      register: common_installed
      changed_when: "'Setting up' in common_installed.stdout | default('')"
      failed_when: false
      no_log: true

    - name: Check that the packages are installed
      ansible.builtin.assert:
        that: common_installed.rc | default(1) == 0
        fail_msg: >-
          apt has failed on {{ inventory_hostname }}. Correct the cause, and run the playbook again. Its output is:
          {{ [common_installed.stdout | default(''), common_installed.stderr | default(''), common_installed.msg | default('')] | select | join(' ') }}
        quiet: true
      when: not ansible_check_mode

    - name: Stop the broker that Mosquitto's package has started, which the fleet does not use
      ansible.builtin.systemd_service:
        name: mosquitto
        state: stopped
        enabled: false
      when: common_installed.stdout | default('') is search('unselected package mosquitto[.]')
