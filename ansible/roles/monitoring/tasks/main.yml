---
- name: Check that the role overwrites nobody's configuration
  ansible.builtin.import_tasks: foreign.yml

- name: Install the node exporter
  ansible.builtin.apt:
    name: prometheus-node-exporter
    state: present
    cache_valid_time: 86400
    install_recommends: false

- name: Set the listen address
  ansible.builtin.copy:
    content: "{{ monitoring_node_arguments | fleetfed.fleet.with_checksum }}"
    dest: /etc/default/prometheus-node-exporter
    owner: root
    group: root
    mode: "0644"
  notify: Restart the node exporter

- name: Start it
  ansible.builtin.systemd_service:
    name: prometheus-node-exporter
    state: started
    enabled: true

- name: Run Prometheus
  when: monitoring_prometheus | bool
  block:
    - name: Install Prometheus
      ansible.builtin.apt:
        name: prometheus
        state: present
        install_recommends: false

    - name: Copy the rules
      ansible.builtin.copy:
        src: "{{ monitoring_alerts }}"
        dest: /etc/prometheus/fleetfed-alerts.yml
        owner: root
        group: root
        mode: "0644"
        validate: promtool check rules %s
      when: monitoring_alerts | length > 0
      notify: Restart Prometheus

    - name: Write the configuration
      ansible.builtin.copy:
        content: "{{ lookup('ansible.builtin.template', 'prometheus.yml.j2') | fleetfed.fleet.with_checksum }}"
        dest: /etc/prometheus/prometheus.yml
        owner: root
        group: root
        mode: "0644"
        validate: promtool check config %s
      notify: Restart Prometheus

    - name: Set the listen address and retention time
      ansible.builtin.copy:
        content: "{{ monitoring_arguments | fleetfed.fleet.with_checksum }}"
        dest: /etc/default/prometheus
        owner: root
        group: root
        mode: "0644"
      notify: Restart Prometheus

    - name: Start it
      ansible.builtin.systemd_service:
        name: prometheus
        state: started
        enabled: true
