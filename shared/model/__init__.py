"""The .tflite model file: model card, weight table and interpreter."""
