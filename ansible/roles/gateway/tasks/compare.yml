---
# Nothing is revoked before these checks have passed.
- name: List the members
  ansible.builtin.import_role:
    name: fleetfed.fleet.operator
    tasks_from: members

- name: Compare the site with the inventory
  vars:
    gateway_wanted:
      site: "{{ gateway_site }}"
      upstream: "{{ gateway_upstream }}"
      broker: "{{ gateway_broker }}"
      replace: "{{ inventory_hostname in replace_gateway | default('') | split(',') }}"
  ansible.builtin.set_fact:
    gateway_difference: >-
      {{ gateway_wanted | fleetfed.fleet.gateway_difference(operator_members, operator_network.brokers | default({}),
         groups.gateways | map('extract', hostvars)) }}

- name: Look for a gateway of the other kind
  ansible.builtin.stat:
    path: /var/lib/fleetfed/{{ 'config/gateway' if gateway_image else 'container' }}/joined.json
    get_checksum: false
  register: gateway_other

- name: Check that the inventory can be applied
  vars:
    gateway_unreached_sites: "{{ groups.gateways | intersect(groups.fleetfed_unreached | default([])) | map('extract', hostvars, 'gateway_site') }}"
    gateway_checks:
      - ok: "{{ gateway_difference.problem == '' }}"
        problem: "{{ gateway_difference.problem }}"
      - ok: "{{ not gateway_difference.change or gateway_upstream not in gateway_unreached_sites }}"
        problem: The host of its parent {{ gateway_upstream }} did not answer. Run the playbook again once it does.
      - ok: "{{ not gateway_other.stat.exists }}"
        problem: >-
          Its gateway runs {{ 'from the package' if gateway_image else 'in a container' }}. Restore gateway_image, or
          decommission the host with -e decommission_with_members=true, which also removes its device or hub. Then pass
          -e replace_gateway={{ inventory_hostname }}.
      - ok: "{{ not (gateway_broker and gateway_on_hub) }}"
        problem: It runs the hub's broker, so it cannot run the site's too. Remove gateway_broker, or use another host.
      - ok: "{{ not (gateway_image and gateway_unit) }}"
        problem: gateway_unit does not apply to a container. Remove it or gateway_image.
      - ok: "{{ not gateway_image or 'coordinators' not in group_names or common_one_host | bool }}"
        problem: Whoever controls a host with the coordinator and a gateway can read single updates. Use another host, or set common_one_host.
  ansible.builtin.assert:
    that: gateway_checks | rejectattr('ok') | length == 0
    fail_msg: "{{ inventory_hostname }}: {{ gateway_checks | rejectattr('ok') | map(attribute='problem') | join(' ') }}"
    quiet: true
