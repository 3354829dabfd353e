"""The .tflite model file: model card, weight table, delta patches and interpreter."""
