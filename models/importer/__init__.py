"""Make an ordinary, inference-only .tflite trainable. This needs neither TensorFlow nor PyTorch.

`build` runs these stages, in a child process that `isolation` starts:

1. `network` reads the file. `support` cuts it at the chosen outputs, and reports what cannot be trained.
2. `original` runs it, which resolves every shape. `head` replaces the last layer if the user wants other classes.
3. `interface` chooses each output's task, `layers` finds the weights, and `normalization` restores batch normalization.
4. `trainable` makes a program whose forward pass is a `replay` of the operators by their `rules`.
5. `fleetfed.models.autodiff` derives its gradients, and writes it with a loss and a training step.
6. `verify` compares the result with the original, and its gradient with a difference quotient.
7. `origin` attaches the original file, and `rehearsal` the examples if the user wants that.

For an object detector, `objects` replaces stage 3.
`description` adds the `pixel_range` and the class names, from the options or the file's `metadata`.
`fleetfed.shared.model.write_back` puts trained weights into the original file again.
"""
