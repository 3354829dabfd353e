"""What all builders share: editing a .tflite file, finding its weights, and completing its card as a `built` model."""
