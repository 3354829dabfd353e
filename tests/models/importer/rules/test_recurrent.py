import pytest
from ai_edge_litert.schema_py_generated import ActivationFunctionType
from fleetfed_testing.operator_cases import MARKS, Case, check, tf

pytestmark = MARKS

UNITS, STEPS, INPUTS = 3, 4, 2
ABSENT = -1


def weights_of(w):
    """Return the kernels, recurrent kernels and biases of the input, forget, cell and output gates."""
    return [[w(*shape, name=gate) for gate in "ifco"] for shape in ((UNITS, INPUTS), (UNITS, UNITS), (UNITS,))]


def lstm(name, shape, *, time_major=False, clip=0.0):
    """Write the operator directly, because the converter fuses only the LSTM of Keras 2."""
    time_axis = 0 if time_major else 1
    batch = shape[1 - time_axis]

    def function(x, w):
        outputs, cell = [tf.zeros((batch, UNITS))], 0.0
        for step in tf.unstack(x, axis=time_axis):
            admit, forget, new, emit = (
                step @ tf.transpose(kernel) + outputs[-1] @ tf.transpose(recurrent) + bias
                for kernel, recurrent, bias in zip(*weights_of(w), strict=True)
            )
            cell = tf.sigmoid(forget) * cell + tf.sigmoid(admit) * tf.tanh(new)
            if clip:
                cell = tf.clip_by_value(cell, -clip, clip)
            outputs.append(tf.sigmoid(emit) * tf.tanh(cell))
        return tf.stack(outputs[1:], time_axis)

    def write_lstm(write, x, w):
        kernels, recurrent, biases = weights_of(w)
        states = write.state(batch, UNITS), write.state(batch, UNITS)
        inputs = x, *kernels, *recurrent, *[ABSENT] * 3, *biases, ABSENT, ABSENT, *states, *[ABSENT] * 4
        return write(
            "UNIDIRECTIONAL_SEQUENCE_LSTM",
            *inputs,
            shape=(*shape[:2], UNITS),
            options="UnidirectionalSequenceLSTM",
            fusedActivationFunction=ActivationFunctionType.TANH,
            cellClip=clip,
            timeMajor=time_major,
        )

    return Case(f"UNIDIRECTIONAL_SEQUENCE_LSTM {name}", function, shape, write_lstm)


CASES = [
    lstm("plain", (1, STEPS, INPUTS)),
    lstm("clipped", (1, STEPS, INPUTS), clip=0.25),
    lstm("time major", (STEPS, 2, INPUTS), time_major=True),
]


@pytest.mark.parametrize("case", CASES, ids=str)
def test_imported_lstm_matches_tensorflow(case, tmp_path):
    check(case, tmp_path)
