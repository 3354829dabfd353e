"""Train a PyTorch module as if it were a trainable .tflite."""
