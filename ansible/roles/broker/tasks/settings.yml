---
# All Mosquitto options come from `fleetfed broker render`, run on the authority's machine with this host's paths.
- name: Create the render directory
  ansible.builtin.file:
    path: "{{ pki_directory }}/brokers/{{ inventory_hostname }}"
    state: directory
    mode: "0700"
  delegate_to: "{{ pki_host }}"
  become: false

- name: Write the render input
  ansible.builtin.copy:
    content: "{{ broker_base | fleetfed.fleet.to_toml }}"
    dest: "{{ pki_directory }}/brokers/{{ inventory_hostname }}/broker.toml"
    mode: "0600"
  delegate_to: "{{ pki_host }}"
  become: false

- name: Render
  ansible.builtin.command:
    argv: >-
      {{ [pki_software ~ '/current/bin/fleetfed', 'broker', 'render', '--keys', pki_directory ~ '/keys', '--open',
          '--config', pki_directory ~ '/brokers/' ~ inventory_hostname ~ '/broker.toml',
          '--out', pki_directory ~ '/brokers/' ~ inventory_hostname, '--at', broker_files,
          '--topic-prefix', fleetfed_broker_topic_prefix | default('')]
         + (['--site'] | product(broker_sites) | flatten) }}
  changed_when: false
  delegate_to: "{{ pki_host }}"
  become: false

- name: Read it
  ansible.builtin.slurp:
    path: "{{ pki_directory }}/brokers/{{ inventory_hostname }}/{{ item }}"
  loop:
    - mosquitto.conf
    - acl
  register: broker_rendered
  delegate_to: "{{ pki_host }}"
  become: false

- name: Write Mosquitto's configuration
  ansible.builtin.copy:
    content: "{{ broker_rendered.results[0].content | b64decode }}"
    dest: /etc/fleetfed/broker/mosquitto.conf
    owner: root
    group: mosquitto
    mode: "0640"
  notify: Restart the broker
