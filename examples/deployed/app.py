"""The cameras' application. It knows nothing of FleetFed, and works only with a file like digits_int8.tflite.

python app.py MODEL DIRECTORY
"""

import sys
from pathlib import Path

import numpy as np
from ai_edge_litert.interpreter import Interpreter
from PIL import Image

names = Path("labels.txt").read_text().split()
model = Interpreter(sys.argv[1])
model.allocate_tensors()

right = []
for path in Path(sys.argv[2]).glob("*/*.png"):
    pixels = np.asarray(Image.open(path), np.int16) - 128
    x = pixels.astype(np.int8).reshape(1, 8, 8, 1)
    model.set_tensor(model.get_input_details()[0]["index"], x)
    model.invoke()
    scores = model.get_tensor(model.get_output_details()[0]["index"])
    right.append(names[scores.argmax()] == path.parent.name)
print(f"{sum(right)} of {len(right)} correct")
