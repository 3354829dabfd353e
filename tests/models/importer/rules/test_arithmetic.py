import numpy as np
import pytest
from fleetfed_testing.operator_cases import MARKS, Case, check, tf

pytestmark = MARKS

ROW = np.array([0.3, -0.7, 1.1, 0.2], np.float32)
IMAGE = (1, 3, 4, 6)


def other(x):
    """Return other values of the same shape, which also learn."""
    return tf.cos(x * 7.0)


def gated(condition, x):
    return tf.cast(condition, tf.float32) * x + x


def levels(x):
    """Return whole numbers, so that comparisons have ties."""
    return tf.cast(tf.cast(x * 3.0, tf.int32), tf.float32)


def write_select(write, x, w):
    chosen = write(
        "GREATER",
        write("SUM", x, np.array([1], np.int32), shape=(4,), options="Reducer"),
        np.array([0], np.float32),
        shape=(4,),
    )
    return write("SELECT", write.retype(chosen, "BOOL"), x, write("EXP", x, shape=(4, 4)), shape=(4, 4))


CASES = [
    Case("ABS NEG EXP", lambda x, w: tf.exp(-tf.abs(x))),
    Case("SIN COS TANH LOGISTIC", lambda x, w: tf.cos(x) * tf.tanh(x) + tf.sigmoid(x)),
    Case("LOG SQRT RSQRT", lambda x, w: tf.math.log(x + 2.0) * tf.sqrt(x + 3.0) + tf.math.rsqrt(x + 1.5)),
    Case("SQUARE SQUARED_DIFFERENCE", lambda x, w: tf.math.squared_difference(tf.square(x), other(x)[:, :1])),
    Case("ADD SUB MUL DIV constants", lambda x, w: ROW / (tf.sin(ROW - x) * ROW[:3, None] + 3.0)),
    Case("ADD SUB MUL DIV broadcast", lambda x, w: (x[:, :1] + x[..., :1]) * x[0, 0] / (x[0, 1, 1] - tf.exp(x + 2.0))),
    Case("MUL five axes", lambda x, w: x[:, :1, :, :1] * other(x)[:1, :, :1, :, :1], (2, 3, 2, 3, 2)),
    Case("ADD fused activations", lambda x, w: tf.nn.relu(x + other(x)) + tf.nn.relu6(x * 9.0)),
    Case("ADD_N", lambda x, w: tf.add_n([x, other(x), tf.exp(x)])),
    Case("POW", lambda x, w: tf.pow(x, 3.0) + tf.pow(x + 2.0, other(x)) + tf.pow(2.0, x)),
    Case("MAXIMUM MINIMUM", lambda x, w: tf.maximum(x, other(x)[:, :1]) + tf.minimum(ROW, x)),
    Case("SIGN", lambda x, w: tf.sign(x) * tf.exp(x)),
    Case("FLOOR CEIL ROUND", lambda x, w: x * (tf.floor(x * 3.0) + tf.math.ceil(x * 4.0) + tf.round(x * 5.0))),
    Case("RELU RELU6", lambda x, w: tf.nn.relu(x) + tf.nn.relu6(tf.exp(x * 3.0))),
    Case(
        "RELU_0_TO_1",
        lambda x, w: tf.clip_by_value(x + x, 0.0, 1.0),
        write=lambda write, x, w: write("RELU_0_TO_1", write("ADD", x, x, shape=(1, 3, 4)), shape=(1, 3, 4)),
    ),
    Case(
        "RELU_N1_TO_1",
        lambda x, w: tf.clip_by_value(tf.exp(x), -1.0, 1.0),
        write=lambda write, x, w: write("RELU_N1_TO_1", write("EXP", x, shape=(1, 3, 4)), shape=(1, 3, 4)),
    ),
    Case("ELU LEAKY_RELU", lambda x, w: tf.nn.elu(x) + tf.nn.leaky_relu(other(x), 0.3)),
    Case("HARD_SWISH", lambda x, w: (lambda z: z * tf.nn.relu6(z + 3.0) * (1 / 6))(tf.exp(x * 2.0) - 4.0)),
    Case("GELU exact", lambda x, w: tf.nn.gelu(tf.exp(x * 2.0) - 3.0)),
    Case("GELU approximate", lambda x, w: tf.nn.gelu(tf.exp(x * 2.0) - 3.0, approximate=True)),
    Case(
        "PRELU",
        lambda x, w: tf.nn.relu(x) - w(1, 1, 6) * tf.nn.relu(-x),
        IMAGE,
        lambda write, x, w: write("PRELU", x, w(1, 1, 6), shape=IMAGE),
    ),
    Case("SOFTMAX LOG_SOFTMAX", lambda x, w: tf.nn.softmax(x, 1) + tf.nn.log_softmax(other(x))),
    Case(
        "SOFTMAX beta",
        lambda x, w: tf.nn.softmax(x * 2.5),
        write=lambda write, x, w: write("SOFTMAX", x, shape=(1, 3, 4), options="Softmax", beta=2.5),
    ),
    Case("L2_NORMALIZATION", lambda x, w: tf.nn.l2_normalize(x, -1), (1, 6)),
    Case("LOCAL_RESPONSE_NORMALIZATION", lambda x, w: tf.nn.lrn(x, 2, bias=0.7, alpha=0.4, beta=0.75), IMAGE),
    Case("SUM MEAN", lambda x, w: tf.reduce_sum(x, [1, -1], keepdims=True) + tf.reduce_mean(x, [1, 2]), IMAGE),
    Case("SUM MEAN of all", lambda x, w: tf.reduce_sum(x) * tf.reduce_mean(other(x)) + x),
    Case("MEAN first axis", lambda x, w: tf.reduce_mean(x, 0), (3, 4)),
    Case("REDUCE_MAX REDUCE_MIN", lambda x, w: tf.reduce_max(x, [1, 2]) * tf.reduce_min(x, [0, -1])[..., None], IMAGE),
    Case("REDUCE_MAX ties", lambda x, w: tf.reduce_max(tf.concat([x, x, other(x)], 1), 1)),
    Case("CUMSUM", lambda x, w: tf.cumsum(x, 1) * tf.cumsum(x, -1, exclusive=True, reverse=True)),
    Case("GREATER LESS CAST", lambda x, w: gated(levels(x) > 1.0, x) + gated(levels(x) < 0.0, other(x))),
    Case("GREATER_EQUAL LESS_EQUAL", lambda x, w: gated(levels(x) >= 1.0, x) + gated(levels(x) <= -1.0, other(x))),
    Case("EQUAL NOT_EQUAL", lambda x, w: gated(levels(x) == 1.0, x) + gated(levels(x) != 0.0, other(x))),
    Case("LOGICAL_AND LOGICAL_OR LOGICAL_NOT", lambda x, w: gated(~((x > 0.0) & (x < ROW)) | (other(x) > 0.5), x)),
    Case("REDUCE_ANY REDUCE_ALL", lambda x, w: gated(tf.reduce_any(x > 0.8, 1), gated(tf.reduce_all(x > -0.8, 1), x))),
    Case("CAST to truth", lambda x, w: gated(tf.cast(levels(x), tf.bool), x)),
    Case("SELECT_V2", lambda x, w: tf.where(x[:, :1] > 0.0, x, other(x)[..., :1])),
    Case("SELECT_V2 of infinity", lambda x, w: tf.nn.softmax(tf.where(ROW > 0, x, -np.inf) + other(x))),
    Case("SELECT rows", lambda x, w: tf.where(tf.reduce_sum(x, 1)[:, None] > 0, x, tf.exp(x)), (4, 4), write_select),
    Case("RFFT2D COMPLEX_ABS", lambda x, w: tf.abs(tf.signal.rfft(x, [8])), (1, 3, 8)),
    Case("RFFT2D spectrogram", lambda x, w: tf.abs(tf.signal.stft(x, 12, 4, 16)), (32,)),
]


@pytest.mark.parametrize("case", CASES, ids=str)
def test_imported_arithmetic_matches_tensorflow(case, tmp_path):
    check(case, tmp_path)
