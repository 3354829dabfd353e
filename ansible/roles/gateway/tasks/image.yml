---
# Puts the host into the group fleetfed_new_image or fleetfed_same_image. An image counts as new until it has run.
- name: Compare the container's last working image with gateway_image
  ansible.builtin.shell:
    cmd: |
      cd /var/lib/fleetfed/container 2>/dev/null && [ -e joined.json ] || exit 0
      wanted=$(docker image inspect --format '{{ "{{.Id}}" }}' {{ gateway_image | quote }}) && [ "$wanted" = "$(cat image)" ] || echo new
  register: gateway_compared
  changed_when: gateway_compared.stdout != ''
  check_mode: false
  when: gateway_image != ''

- name: Group the hosts
  ansible.builtin.group_by:
    key: fleetfed_{{ 'new' if gateway_compared is changed else 'same' }}_image
  changed_when: false
