"""The helper: holds a second mask seed per device, so a colluding gateway and coordinator cannot read an update.

An independent party runs it. It shares no code with the coordinator except `fleetfed.shared`, and verifies everything
itself.
"""
