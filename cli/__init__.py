"""The operator's command line, `fleetfed`.

Exit codes::

    0  done
    1  it failed; the message says why
    2  a wrong option or configuration file
    3  a store or a key directory is missing or corrupt
    4  no answer: no connection to the broker, or the coordinator did not answer in time
    5  the coordinator rejected the command
    130  interrupted

Each command group is a separate module, which is imported on first use.
"""
