---
# Nothing to do on the enrollment service's own host: the service writes them there itself.
- name: Copy the lists to a standalone broker
  when: broker_files == '/etc/fleetfed/broker/files'
  block:
    - name: Create their directory
      ansible.builtin.file:
        path: "{{ broker_files }}"
        state: directory
        owner: root
        group: mosquitto
        mode: "0750"

    - name: Read the enrollment service's lists
      ansible.builtin.slurp:
        path: /var/lib/fleetfed-broker-files/current/{{ item }}
      loop: "{{ broker_list_names }}"
      register: broker_enrolled
      delegate_to: "{{ groups['enrollers'][0] }}"
      when: broker_listener == 'site' and groups['enrollers'] | default([]) | length > 0

    - name: Read the authority's lists
      ansible.builtin.slurp:
        path: "{{ pki_directory }}/keys/tls/{{ item }}"
      loop:
        - bundle-{{ broker_listener }}.crt
        - crl-{{ broker_listener }}.pem
      register: broker_authority
      delegate_to: "{{ pki_host }}"
      become: false
      when: broker_enrolled is skipped

    - name: Select the lists
      ansible.builtin.set_fact:
        broker_lists: >-
          {{ (broker_authority.results | map(attribute='content') | list + [broker_rendered.results[1].content])
             if broker_enrolled is skipped else broker_enrolled.results | map(attribute='content') | list }}

    - name: Write the CA certificates
      ansible.builtin.copy:
        content: "{{ broker_lists[0] | b64decode }}"
        dest: "{{ broker_files }}/ca.pem"
        owner: root
        group: mosquitto
        mode: "0640"
      notify: Restart the broker

    - name: Write the revocation and access lists
      ansible.builtin.copy:
        content: "{{ broker_lists[item] | b64decode }}"
        dest: "{{ broker_files }}/{{ broker_list_names[item] }}"
        owner: root
        group: mosquitto
        mode: "0640"
      loop:
        - 1
        - 2
      loop_control:
        label: "{{ broker_list_names[item] }}"
      notify: Tell the broker of new lists
