import numpy as np
import pytest
from fleetfed_testing.operator_cases import MARKS, Case, check, tf

pytestmark = MARKS

IMAGE = (1, 4, 6, 4)
BLOCK = np.arange(8, dtype=np.float32).reshape(1, 2, 4)


def joined(parts):
    """Return parts as one vector, in which each counts differently."""
    return tf.concat([tf.reshape(tf.sin(each + float(at)), [-1]) for at, each in enumerate(parts)], 0)


def sliced(name, index, shape, begin, end, strides, **masks):
    """Write the slice directly, because the converter resolves most masks."""

    def write_slice(write, x, w):
        bounds = np.int32(begin), np.int32(end), np.int32(strides)
        return write("STRIDED_SLICE", x, *bounds, shape=shape, options="StridedSlice", **masks)

    return Case(f"STRIDED_SLICE {name}", lambda x, w: x[index], IMAGE, write_slice)


def write_axes(write, x, w):
    squeezed = write("SQUEEZE", x, shape=(3, 4), options="Squeeze", squeezeDims=[0])
    return write("EXPAND_DIMS", squeezed, np.array([-1], np.int32), shape=(3, 4, 1))


def write_quantization(write, x, w):
    integers = write.quantize(write("QUANTIZE", x, shape=(1, 3, 4)), 1 / 255, -26)
    return write("EXP", write("DEQUANTIZE", integers, shape=(1, 3, 4)), shape=(1, 3, 4))


CASES = [
    # Training keeps the range of a quantized tensor, but does not round.
    Case("QUANTIZE DEQUANTIZE", lambda x, w: tf.exp(tf.clip_by_value(x, -0.4, 0.6)), write=write_quantization),
    Case("RESHAPE", lambda x, w: tf.nn.softmax(tf.reshape(x, [2, 6]))),
    Case("SQUEEZE EXPAND_DIMS", lambda x, w: x, write=write_axes),
    Case("TRANSPOSE", lambda x, w: joined([tf.transpose(x, [0, 3, 1, 2]), tf.transpose(x, [2, 1, 0, 3])]), IMAGE),
    Case("TRANSPOSE five axes", lambda x, w: tf.transpose(x, [4, 2, 0, 3, 1]), (2, 3, 2, 3, 2)),
    Case("CONCATENATION", lambda x, w: tf.concat([x, tf.exp(x)[..., :1], x], -1)),
    Case("CONCATENATION constant", lambda x, w: tf.nn.softmax(tf.concat([BLOCK, x], 1), 1)),
    Case("CONCATENATION first axis", lambda x, w: tf.nn.softmax(tf.concat([x, tf.exp(x)], 0), 0)),
    Case("PACK", lambda x, w: joined([tf.stack([x, tf.exp(x)], axis) for axis in (0, 2, -1)])),
    Case("UNPACK", lambda x, w: joined([*tf.unstack(x, axis=1), *tf.unstack(x, axis=-1)[1:]])),
    Case("SPLIT", lambda x, w: joined(tf.split(x, 2, -1)[::-1])),
    Case("SPLIT_V", lambda x, w: joined(tf.split(x, [1, -1, 2], 2)), IMAGE),
    Case("SLICE", lambda x, w: tf.slice(x, [0, 1, 2, 1], [1, -1, 3, 2]), IMAGE),
    Case("STRIDED_SLICE steps", lambda x, w: x[:, 1::2, :-1:3, 1:], IMAGE),
    Case("STRIDED_SLICE backward", lambda x, w: x[:, ::-1, 4:0:-2, -1], IMAGE),
    Case("STRIDED_SLICE five axes", lambda x, w: x[1:, ::2, 1:, ::2, 1:], (3, 3, 3, 3, 3)),
    sliced("shrink", np.s_[0, -1, 1:3], (2, 4), [0, -1, 1], [1, 0, 3], [1, 1, 1], shrinkAxisMask=3),
    sliced("ellipsis", np.s_[..., 1::2], (1, 4, 6, 2), [0, 1], [0, 0], [1, 2], ellipsisMask=1, endMask=2),
    sliced(
        "new axis", np.s_[:, None, :2], (1, 1, 2, 6, 4), [0, 0, 1], [1, 0, 2], [1, 1, 1], newAxisMask=2, beginMask=4
    ),
    sliced("offset", np.s_[:, 1:3], (1, 2, 6, 4), [0, 1, 0, 0], [1, 2, 6, 4], [1, 1, 1, 1], offset=True),
    Case("PAD", lambda x, w: tf.pad(x, [[0, 0], [0, 1], [2, 1], [0, 3]]), IMAGE),
    Case("PAD every axis", lambda x, w: tf.pad(x, [[1, 0], [0, 1], [2, 1], [0, 3]]), (2, 2, 3, 2)),
    Case("PADV2", lambda x, w: tf.pad(x, [[1, 0], [0, 1], [2, 1]], constant_values=1.5)),
    Case("MIRROR_PAD reflect", lambda x, w: tf.pad(x, [[0, 0], [2, 1], [0, 3]], "REFLECT")),
    Case("MIRROR_PAD symmetric", lambda x, w: tf.pad(x, [[1, 0], [2, 1], [0, 3]], "SYMMETRIC")),
    Case("TILE", lambda x, w: tf.tile(x, [2, 1, 3])),
    Case(
        "BROADCAST_TO",
        lambda x, w: tf.broadcast_to(x, [2, 3, 5, 4]),
        (3, 1, 4),
        lambda write, x, w: write("BROADCAST_TO", x, np.array([2, 3, 5, 4], np.int32), shape=(2, 3, 5, 4)),
    ),
    Case("REVERSE_V2", lambda x, w: tf.reverse(x, [1, 2]), IMAGE),
    Case("GATHER_ND", lambda x, w: tf.gather_nd(x, [[[0, 3, 1], [0, 0, 5]], [[0, 3, 1], [0, 2, 2]]]), IMAGE),
    Case("DEPTH_TO_SPACE", lambda x, w: tf.nn.depth_to_space(x, 2), (1, 2, 3, 8)),
    Case("SPACE_TO_DEPTH", lambda x, w: tf.nn.space_to_depth(x, 2), IMAGE),
    Case("SPACE_TO_BATCH_ND", lambda x, w: tf.space_to_batch(x, [2, 3], [[1, 1], [0, 3]]), (2, 4, 3, 2)),
    Case("SPACE_TO_BATCH_ND one axis", lambda x, w: tf.space_to_batch(x, [2], [[1, 0]])),
    Case("BATCH_TO_SPACE_ND", lambda x, w: tf.batch_to_space(x, [2, 3], [[1, 0], [1, 2]]), (12, 2, 2, 2)),
    Case("BATCH_TO_SPACE_ND one axis", lambda x, w: tf.batch_to_space(x, [2], [[0, 1]]), (2, 3, 4)),
]


@pytest.mark.parametrize("case", CASES, ids=str)
def test_imported_movement_matches_tensorflow(case, tmp_path):
    check(case, tmp_path)
