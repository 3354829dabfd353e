"""Read, write and run an ordinary .tflite, which is the file that applications get."""
