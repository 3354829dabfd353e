---
- name: Read the fleet's CA certificate
  ansible.builtin.slurp:
    path: "{{ pki_directory }}/keys/tls/infra.crt"
  register: device_authority
  delegate_to: "{{ pki_host }}"
  become: false

- name: Write the CA certificate for verifying the enrollment service
  ansible.builtin.copy:
    content: "{{ device_authority.content | b64decode }}"
    dest: "{{ device_home }}/ca.pem"
    owner: fleetfed-device
    group: fleetfed-device
    mode: "0600"

- name: Write the enrollment unit
  ansible.builtin.template:
    src: enroll.service.j2
    dest: /etc/systemd/system/fleetfed-device-enroll.service
    owner: root
    group: root
    mode: "0644"
  notify: Reload systemd

- name: Check for an identity or token
  ansible.builtin.stat:
    path: "{{ device_home }}/{{ item }}"
  loop:
    - identity/fleet.toml
    - token
  register: device_files

- name: Give it a token
  when: not device_files.results[0].stat.exists and not device_files.results[1].stat.exists
  block:
    - name: Create a token
      ansible.builtin.command:
        argv:
          - runuser
          - -u
          - fleetfed-enroller
          - --
          - "{{ common_prefix }}/current/bin/fleetfed-enroll"
          - token
          - create
          - --owner
          - "{{ device_owner }}"
          - --site
          - "{{ device_site }}"
          - --id
          - "{{ device_id }}"
          - --expires
          - "{{ device_token_lifetime }}"
          - --dir
          - /var/lib/fleetfed-enroller
          - --json
      register: device_made
      delegate_to: "{{ groups['enrollers'][0] }}"
      changed_when: true
      no_log: true
      when: device_token | length == 0

    # Reuse the token until enrollment succeeds, because a response may have been lost.
    - name: Store it on the device
      ansible.builtin.copy:
        content: "{{ device_token or (device_made.stdout | default('{\"tokens\": [{\"token\": \"\"}]}', true) | from_json).tokens[0].token }}\n"
        dest: "{{ device_home }}/token"
        owner: fleetfed-device
        group: fleetfed-device
        mode: "0600"
      no_log: true

- name: Enable the enrollment
  ansible.builtin.systemd_service:
    name: fleetfed-device-enroll
    enabled: true
    daemon_reload: true

- name: Enroll
  when: not device_files.results[0].stat.exists
  block:
    - name: Start the unit
      ansible.builtin.systemd_service:
        name: fleetfed-device-enroll
        state: started
        no_block: true

    - name: Wait for the identity
      ansible.builtin.wait_for:
        path: "{{ device_home }}/identity/fleet.toml"
        timeout: "{{ common_start_seconds }}"
        msg: "{{ device_id }} has no identity: see journalctl -u fleetfed-device-enroll on {{ inventory_hostname }}"
      when: not ansible_check_mode
