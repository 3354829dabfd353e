"""`fleetfed broker check`: test a broker for the features that a fleet needs, using one member's identity.

::

    target.py     who connects where, from a member's configuration file
    client.py     connections that report a rejection instead of raising it
    findings.py   the rows of the result
    features.py   retained messages, wills, sessions, sizes and subscriptions
    access.py     what the access list must allow and deny
    run.py        the order of the checks, and the cleanup

Rules that make a check safe on a live fleet:

- It uses one connection at a time, because the fleet's brokers allow only one connection per identity.
- It retains messages only on scratch topics (the chunk topics of a nonexistent object), and clears them afterward.
- On a real topic it publishes only what the receiver ignores.
- A check passes only on evidence. Without evidence it is "not tested".
"""
