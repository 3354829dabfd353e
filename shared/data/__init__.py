"""Read examples and labels from files or sensors, and fit them to a model.

`dataset.load` runs the stages in this order:

1. `formats.registry` finds the source's format.
2. That format reads batches of `Examples`. Tables and logs share the parser in `text`.
3. `collect` keeps the newest of each class, and `Intake` counts the others.
4. `fitting` checks them against the model's card, which gives a `Dataset`.

`dataset.split` then holds some out by the rules in `splitting`. Timed readings take their own path, in `readings`.
"""
