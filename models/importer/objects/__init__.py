"""Import an object detector.

`families` decodes SSD and YOLOv8, and `others` names the rest. `branches` chooses the weights that learn, and `program`
joins both. The loss is `fleetfed.models.autodiff.box_loss`.
"""
