"""The part of a trial that runs the device's real code against a scripted fleet and scripted sensors.

Keys, state, updates and readings are made up, and are thrown away. Nothing leaves the machine.
"""
