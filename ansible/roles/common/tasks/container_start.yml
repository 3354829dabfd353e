---
# Runs the gateway that `fleetfed join` has installed in the volume, and waits until it is healthy.
- name: Read the image's ID
  ansible.builtin.command:
    argv: [docker, image, inspect, "--format={{ '{{.Id}}' }}", "{{ common_image }}"]
  register: common_image_id
  changed_when: false

- name: Write the container's unit
  ansible.builtin.template:
    src: container.service.j2
    dest: /etc/systemd/system/fleetfed-gateway-container.service
    mode: "0644"
  register: common_wrote_container

# The label tells what the running container started with, so a run that was interrupted before the restart is finished.
- name: Look for a container that is up to date
  ansible.builtin.command:
    argv: [docker, ps, --quiet, "--filter=label=fleetfed.inputs={{ common_container_inputs }}"]
  register: common_running
  changed_when: false

- name: Start the container
  vars:
    common_changes: "{{ [common_joined, common_wrote_container, common_wrote_container_secrets] | select('changed') }}"
    common_is_stale: "{{ common_running.stdout == '' or common_changes | length > 0 }}"
  ansible.builtin.systemd_service:
    name: fleetfed-gateway-container
    state: "{{ 'restarted' if common_is_stale else 'started' }}"
    enabled: true
    daemon_reload: "{{ common_is_stale }}"

- name: Wait until the container is connected
  ansible.builtin.shell:
    cmd: |
      deadline=$(($(date +%s) + {{ common_start_seconds | int }}))
      until status=$(timeout 60 docker exec fleetfed-gateway fleetfed join --check --dir /var/lib/fleetfed 2>&1); do
          if [ "$(date +%s)" -gt "$deadline" ]; then
              echo "$status"
              journalctl --quiet --output=cat --lines=30 _SYSTEMD_UNIT=fleetfed-gateway-container.service
              exit 1
          fi
          sleep 2
      done
  register: common_waited
  changed_when: false
  failed_when: false

- name: Check that it is connected
  ansible.builtin.assert:
    that: common_waited.rc == 0
    fail_msg: >-
      The container of {{ common_image }} is not connected after {{ common_start_seconds }} s. If you have changed gateway_image,
      restore it, and run the playbook again with --limit {{ inventory_hostname }}. The container's last output is: {{ common_waited.stdout }}
    quiet: true

- name: Record the image that works
  ansible.builtin.copy:
    content: "{{ common_image_id.stdout }}"
    dest: /var/lib/fleetfed/container/image
    mode: "0600"
