"""Make an ordinary, inference-only .tflite trainable. This needs neither TensorFlow nor PyTorch.

`build` runs these stages, in a child process that `isolation` starts:

1. `network` reads the file. `support` cuts it at the chosen outputs, and reports what cannot be trained.
   `loops` counts the steps of its recurrent layers, and `unrolling` makes a copy without loops for the next stages.
2. `original` runs it, which resolves every shape. `head` replaces the last layer if the user wants other classes.
3. `interface` picks each output's task, `layers` finds the weights, and `normalization` restores batch normalization.
4. `trainable` builds the program to train. Its forward pass (`replay`) applies one of the `rules` per operator.
5. `fleetfed.models.autodiff` derives the gradients, and writes a file with a loss and a training step.
6. `verify` compares the outputs with the original's, and the gradient with a finite difference.
7. `origin` attaches the original file. `rehearsal` attaches the examples, if the user asks for rehearsal.

For an object detector, `objects` replaces stage 3.
`description` adds the `pixel_range` and the class names, from the options or the file's `metadata`.
`fleetfed.shared.model.ordinary.write_back` puts trained weights into the original file again.
"""
