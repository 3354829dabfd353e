---
# Enrolls the devices that Ansible can reach. To create tokens for the others:
#   ansible-playbook fleetfed.fleet.enroll -e enroll_tokens=20 -e enroll_owner=ward-3 -e enroll_site=north -e enroll_file=tokens.txt
- name: Create tokens for devices that Ansible cannot reach
  hosts: enrollers[0]
  become: true
  gather_facts: false
  tasks:
    - name: Create tokens
      when: enroll_tokens | default(0) | int > 0
      block:
        - name: Check the arguments
          ansible.builtin.assert:
            that:
              - enroll_owner is match('^[a-z0-9_-]{1,48}$')
              - enroll_site is match('^[a-z0-9_-]{1,48}$')
              - enroll_file is defined
            fail_msg: Set enroll_owner, enroll_site and enroll_file
            quiet: true

        - name: Request tokens from the enrollment service
          ansible.builtin.command:
            argv:
              - runuser
              - -u
              - fleetfed-enroller
              - --
              - /opt/fleetfed/current/bin/fleetfed-enroll
              - token
              - create
              - --owner
              - "{{ enroll_owner }}"
              - --site
              - "{{ enroll_site }}"
              - --count
              - "{{ enroll_tokens }}"
              - --expires
              - "{{ enroll_lifetime | default('7d') }}"
              - --dir
              - /var/lib/fleetfed-enroller
              - --json
          register: enroll_made
          changed_when: true
          no_log: true

        - name: Write one token per line
          ansible.builtin.copy:
            content: "{{ (enroll_made.stdout | from_json).tokens | map(attribute='token') | join('\n') }}\n"
            dest: "{{ enroll_file }}"
            mode: "0600"
          delegate_to: localhost
          become: false
          no_log: true
          when: not ansible_check_mode

- name: Enroll and run the devices
  hosts: devices
  become: true
  gather_facts: "{{ not (enroll_tokens | default(0) | int > 0) }}"
  tasks:
    - name: Install
      ansible.builtin.include_role:
        name: fleetfed.fleet.common
        public: true
      when: enroll_tokens | default(0) | int == 0

    - name: Enroll
      ansible.builtin.include_role:
        name: fleetfed.fleet.device
      when: enroll_tokens | default(0) | int == 0
