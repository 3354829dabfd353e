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

- name: Check the result
  hosts: "{{ (groups['authority'] | default([])) or ['localhost'] }}"
  gather_facts: false
  vars:
    revoke_enrolled: "{{ hostvars[groups['enrollers'][0]].enroller_done | default({}) if groups['enrollers'] | default([]) else {} }}"
    revoke_results: "{{ [pki_done, revoke_enrolled] | selectattr('rc', 'defined') | list }}"
  tasks:
    # A host that is decommissioned may never have enrolled.
    - name: Check that the members exist
      ansible.builtin.assert:
        that: revoke_results | length > 0 or decommission is defined
        fail_msg: "Nothing was revoked, because no member is called {{ revoke }}"
        quiet: true

    - name: Check that the fleet rejects them
      ansible.builtin.assert:
        that: revoke_results | selectattr('rc') | list | length == 0
        fail_msg: "The revocation is not complete. {{ revoke_results | selectattr('rc') | map(attribute='stdout') | join(' ') }}"
        quiet: true
