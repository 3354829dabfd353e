"""Collect readings from the owner's topics, and publish the released model's results.

The device's `supervisor` runs the `service` in a separate process, which loads no key and cannot delay a round. The
`link` delivers messages to the `collector`, whose `buffer`s fill the store. Each period, a `monitor` turns a machine's
latest window into one of the `messages`. `sharing` passes labels on to the device's other tasks.
"""
