"""Turn timed readings into a model's windows.

`payloads` extracts readings from messages and records. The `store` keeps those from topics, and `logs` reads files.
Both give a `recording` for each machine. `windows` cuts it for training and for results, and `examples` chooses the
windows to train on. `stuck` recognizes a sensor that repeats its value. `faults` decides which readings do not expire.

`selection` picks a channel's records. For a log, `logs.layout` finds the roles of the columns, and `logs.reader`
collects what `logs.records` streams.
"""
