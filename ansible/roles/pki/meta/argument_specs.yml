---
argument_specs:
  main:
    short_description: Creates the fleet's authority, on the control node or the authority group's host, and issues identities
    options:
      pki_host:
        type: str
        default: "{{ groups['authority'][0] if groups['authority'] | default([]) else 'localhost' }}"
        description: The host with the key directory.
      pki_directory:
        type: path
        default: "{{ lookup('ansible.builtin.env', 'HOME') }}/.local/share/fleetfed/{{ fleetfed_fleet }}"
        description: The authority's directory on that machine. Its C(keys/) can issue identities, so back it up and keep it private.
      pki_software:
        type: path
        default: "{{ pki_directory }}/software"
        description: Where the authority's own copy of FleetFed is installed.
      pki_python:
        type: str
        default: "{{ ansible_playbook_python if pki_host == 'localhost' else 'python3' }}"
        description: The interpreter of that copy.
      pki_fleet:
        type: str
        default: "{{ fleetfed_fleet }}"
        description: Name of the fleet; part of every topic.
      pki_root_keys:
        type: str
        default: 2/3
        description: Required signatures and number of root keys.
      pki_targets_keys:
        type: str
        default: 2/3
        description: Required signatures and number of targets keys.
      pki_policy:
        type: dict
        default: "{{ fleetfed_policy | default({}) }}"
        description: >-
          Settings of the signed policy that differ from its strict defaults, such as C(minimum_cohort) or C(modes). Set
          C(fleetfed_policy) for all hosts, so that the coordinator's rounds follow it.
      pki_model:
        type: str
        default: "{{ hostvars[groups['coordinators'][0]].coordinator_model | default('') }}"
        description: The model that the first policy pins, on the control node; empty for the built-in digits model.
      pki_allow_shared_host:
        type: bool
        default: false
        description: >-
          Allow the coordinator on the host of the authority, the enrollment service or a gateway. Whoever controls that
          host can then read individual updates.
      pki_days:
        type: int
        default: 36500
        description: How many days a new identity of a gateway or broker is valid. The C(rotate) playbook extends it.
      pki_broker_host:
        type: str
        default: "{{ fleetfed_broker_host }}"
        description: How the operator on the authority's machine reaches the broker.
      pki_broker_port:
        type: int
        default: "{{ fleetfed_broker_port | default(8883) }}"
        description: The broker's port.
      pki_broker:
        type: dict
        default: {}
        description: >-
          Settings of the operator's C([broker]) that replace the variables C(fleetfed_broker_NAME) for this role, such as
          C(username) and C(password).
