"""Import an object detector.

`families` decodes SSD and YOLOv8, and `others` recognizes unsupported detectors. `branches` chooses the weights to
train, and `program` combines them with the decoder. The loss is `fleetfed.models.autodiff.box_loss`.
"""
