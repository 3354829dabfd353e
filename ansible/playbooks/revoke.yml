---
# -e revoke=d-7, or a comma-separated list: bans members from all rounds and brokers.
- name: Revoke enrolled devices
  hosts: enrollers[0]
  become: true
  gather_facts: false
  tasks:
    - name: Revoke
      ansible.builtin.include_role:
        name: fleetfed.fleet.enroller
        tasks_from: revoke
      vars:
        enroller_revoked: "{{ revoke | split(',') }}"

- name: Revoke identities issued by the authority
  hosts: "{{ (groups['authority'] | default([])) or ['localhost'] }}"
  gather_facts: false
  tasks:
    - name: Revoke
      ansible.builtin.include_role:
        name: fleetfed.fleet.pki
        tasks_from: revoke
      vars:
        pki_revoked: "{{ revoke | split(',') }}"

- name: Update the enrollment service
  hosts: enrollers
  become: true
  gather_facts: false
  tasks:
    - name: Copy the authority's public files
      ansible.builtin.include_role:
        name: fleetfed.fleet.enroller
        tasks_from: follow

- name: Update the brokers
  hosts: brokers
  become: true
  gather_facts: false
  tasks:
    - name: Copy the lists
      ansible.builtin.include_role:
        name: fleetfed.fleet.broker
        tasks_from: follow
