---
# Like files.yml, for a gateway in a container. Root never opens a file in the volume, which the container controls.
- name: Look for Docker
  ansible.builtin.command:
    argv: [docker, version]
  register: common_docker
  changed_when: false
  failed_when: false
  check_mode: false

- name: Check that Docker runs
  ansible.builtin.assert:
    that: common_docker.rc == 0
    fail_msg: gateway_image needs Docker on {{ inventory_hostname }}. Install it, for example with `apt install docker.io`, and start it.
    quiet: true

# The record is outside the volume, so it outlives the keys.
- name: Look for the volume with the keys
  ansible.builtin.shell:
    cmd: directory=$(docker volume inspect --format '{{ "{{.Mountpoint}}" }}' fleetfed-gateway) && ls -A "$directory"
  register: common_volume
  changed_when: false
  failed_when: false
  check_mode: false

- name: Check that the container has its keys
  ansible.builtin.assert:
    that: common_volume.stdout != ''
    fail_msg: >-
      {{ inventory_hostname }} has lost the volume fleetfed-gateway, which had the keys of {{ common_record.id }}.
      To give it a new identity, pass -e replace_gateway={{ inventory_hostname }}
    quiet: true
  when: not common_is_new

- name: Pull the image, unless the host has it
  ansible.builtin.shell:
    cmd: docker image inspect {{ common_image | quote }} >/dev/null 2>&1 || docker pull --quiet {{ common_image | quote }}
  register: common_pulled
  changed_when: common_pulled.stdout != ''

# The container mounts only the inner directory. The outer one keeps the host's accounts away from the passwords.
- name: Create the container's directories
  ansible.builtin.file:
    path: /var/lib/fleetfed{{ item[0] }}
    state: directory
    mode: "{{ item[1] }}"
  loop: [["", "0755"], [/container, "0700"], [/container/config, "0755"]]

- name: Write the container's settings
  ansible.builtin.copy:
    content: "{{ common_settings | fleetfed.fleet.to_toml('/etc/fleetfed/') }}"
    dest: "{{ common_config }}/{{ common_service }}.toml"
    mode: "0644"

- name: Write the container's passwords
  ansible.builtin.copy:
    content: "{{ common_secrets[item] }}"
    dest: "{{ item }}"
    mode: "0644"
  loop: "{{ common_secrets | list }}"
  register: common_wrote_container_secrets
  no_log: true
  diff: false
