from __future__ import annotations

from fleetfed_testing.gradient_cases import MARKS, Case, cases, check, tf, without_case

from fleetfed.models.builder.rules import shapes

pytestmark = MARKS
CASES = [
    Case("Shape", lambda x: x * tf.cast(tf.raw_ops.Shape(input=x)[1], tf.float32), (3, 4)),
    Case("Reshape", lambda x: tf.reshape(x, (4, 3)), (3, 4)),
    Case("Squeeze", tf.squeeze, (3, 1, 4)),
    Case("ExpandDims", lambda x: tf.expand_dims(x, 1), (3, 4)),
    Case("Transpose", lambda x: tf.transpose(x, (2, 0, 1)), (3, 4, 5)),
    Case("Pad", lambda x: tf.pad(x, ((1, 2), (0, 3))), (3, 4)),
    Case("PadV2", lambda x: tf.pad(x, ((1, 2), (0, 3)), constant_values=7.0), (3, 4)),
    Case("ConcatV2", lambda a, b: tf.concat([a, b], -1), (3, 4), (3, 2)),
    Case("Split", lambda x: tf.split(x, 2, 1)[1], (3, 4)),
    Case("SplitV", lambda x: tf.split(x, (1, 3), 1), (3, 4)),
    Case("Pack", lambda a, b: tf.stack([a, b], 1), (3, 4), (3, 4)),
    Case("Unpack", lambda x: tf.unstack(x, axis=1)[1:3], (3, 4)),
    Case("Slice", lambda x: tf.slice(x, (1, 0), (2, 3)), (3, 4)),
    Case("StridedSlice", lambda x: x[:, 1:8:3, -2], (3, 9, 4)),
    Case("StridedSlice", lambda x: x[..., 1:], (3, 4, 5)),
    Case("StridedSlice", lambda x: x[..., tf.newaxis], (3, 4, 5)),
    Case("StridedSlice", lambda x: x[1, ..., ::2], (3, 4, 5)),
    Case("Tile", lambda x: tf.tile(x, (2, 1, 3)), (3, 4, 2)),
    Case("BroadcastTo", lambda x: tf.broadcast_to(x, (2, 3, 4)), (3, 1)),
    Case("ReverseV2", lambda x: tf.reverse(x, (1,)), (3, 4)),
    Case("SpaceToBatchND", lambda x: tf.space_to_batch(x, (2, 2), ((0, 0), (1, 1))), (2, 4, 6, 3)),
    Case("BatchToSpaceND", lambda x: tf.batch_to_space(x, (2, 2), ((0, 0), (1, 1))), (8, 2, 3, 3)),
    Case("StridedSlice", lambda x: x[:, tf.newaxis, 2::-1, 3:0:-2], (3, 4, 5)),
    Case("StridedSlice", lambda x: x[1:, ..., tf.newaxis, 1], (3, 4, 5)),
    Case("ReverseV2", lambda x: tf.reverse(x, (0, 2)), (3, 4, 5)),
    Case("EnsureShape", lambda x: tf.ensure_shape(x, (3, 4)), (3, 4)),
    Case("DepthToSpace", lambda x: tf.nn.depth_to_space(x, 2), (2, 3, 4, 8)),
    Case("SpaceToDepth", lambda x: tf.nn.space_to_depth(x, 2), (2, 4, 6, 3)),
]


@cases(*CASES)
def test_shape_rule_values_and_gradients_match_tensorflow(case: Case) -> None:
    check(case)


def test_every_rule_has_a_case() -> None:
    assert not without_case(shapes, CASES)
