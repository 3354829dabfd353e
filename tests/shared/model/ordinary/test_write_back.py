from contextlib import suppress
from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.command_line import call
from fleetfed_testing.deployed import DIGITS_INT8, changed, digits, imported, perceptron, run_as_application
from fleetfed_testing.small_graphs import Writer, numbers

import fleetfed
from fleetfed.models import zoo
from fleetfed.models.export.graph import encode, parse
from fleetfed.models.importer.layers import Layer, find_layers, gain_of
from fleetfed.models.importer.network import ABSENT_TENSOR, Network, Node, read_network
from fleetfed.models.importer.origin import origin_layer_of
from fleetfed.sdk.run import Run
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.model.card import ModelCard, file_fields
from fleetfed.shared.model.ordinary.stored import Grid, StoredTensor
from fleetfed.shared.model.ordinary.write_back import _store_layer, write_back
from fleetfed.shared.model.runtime.interpreter import Model

ORIGINAL = DIGITS_INT8.read_bytes()


def activation_scales(file: bytes) -> list[bytes]:
    model = parse(file)
    computed = (each for each in model.subgraphs[0].tensors if model.buffers[each.buffer].data is None)
    return [np.asarray(each.quantization.scale).tobytes() for each in computed if each.quantization.scale is not None]


def test_gains_are_those_with_which_earlier_versions_have_imported_the_file() -> None:
    network = read_network(ORIGINAL)
    exponents = [np.log2(gain_of(network, layer, "kernel")).sum() for layer in find_layers(network)]
    assert exponents == [23, 40, 10]


@pytest.mark.parametrize("options", [{}, {"examples": numbers(8, 8, 8, 1) % 1}, {"last_layers": 1, "frozen": "int8"}])
@pytest.mark.long
def test_untrained_import_gives_back_the_original_bytes(options) -> None:
    built = imported(ORIGINAL, **options)
    assert write_back(built.data, built.card).data == ORIGINAL


@pytest.mark.long
def test_int8_file_keeps_its_interface_and_gets_the_trained_accuracy() -> None:
    built = imported(ORIGINAL, examples=digits(0, 64)[0])
    (x, y), (test, labels) = digits(600, 1000, shift=1), digits(1400, 1700, shift=1)
    devices = [(x[at::2], y[at::2]) for at in range(2)]
    start = Run(model=built.data, card=built.card)
    run = fleetfed.simulate(start, devices, 4, learning_rate=2e-3, workers=1, progress=False)
    written = run.to_tflite(DIGITS_INT8)
    before, after = (np.mean(run_as_application(each, test).argmax(1) == labels) for each in (ORIGINAL, written))
    assert after > before + 0.2
    assert after == pytest.approx(run.evaluate(test, labels)["accuracy"], abs=0.015)
    assert (len(written), activation_scales(written)) == (len(ORIGINAL), activation_scales(ORIGINAL))


@pytest.mark.long
def test_weights_that_outgrow_their_scale_widen_it_instead_of_saturating() -> None:
    built, (x, _) = imported(ORIGINAL), digits(600, 700)
    first = built.card.table.splits()[0]

    def grow(weights):
        weights[first] *= 1.6
        return weights

    trained = changed(built, grow)
    written = write_back(trained, built.card)
    assert not written.warning
    found = run_as_application(written.data, x)
    assert np.abs(found - Model(trained, built.card).infer(x)).mean() < 0.004


def test_change_of_less_than_half_a_step_in_every_weight_survives_in_each_filters_sum() -> None:
    built, network = imported(ORIGINAL), read_network(ORIGINAL)
    layer = find_layers(network)[-1]
    before = network.tensors[layer.weights["kernel"]]
    assert before.grid is not None
    raw = np.asarray(before.raw)
    step = before.grid.scale / gain_of(network, layer, "kernel")
    part = built.card.table.splits()[-2]

    def lower(weights):
        weights[part] -= np.broadcast_to(0.3 * step * np.sign(raw), raw.shape).ravel()
        return weights

    after = read_network(write_back(changed(built, lower), built.card).data).tensors[layer.weights["kernel"]]
    moved = (np.asarray(after.raw, int) - raw).sum(1)
    assert moved == pytest.approx(-0.3 * np.sign(raw).sum(1), abs=0.51)
    assert moved.any()


@pytest.mark.long
def test_float_file_gets_exactly_the_trained_weights() -> None:
    original, x = encode(perceptron(6, 9, 4).model), numbers(5, 6)
    built = imported(original)
    trained = changed(built, lambda weights: weights + numbers(len(weights)) / 10)
    expected = Model(trained, built.card).infer(x)
    assert run_as_application(write_back(trained, built.card).data, x) == pytest.approx(expected, abs=1e-5)


@pytest.mark.long
def test_other_file_new_head_other_origin_and_diverged_weights_are_rejected() -> None:
    built, widened, keras = imported(ORIGINAL), imported(ORIGINAL, classes=11), zoo.load("digits")
    with pytest.raises(ConfigError, match="Use the file that was imported"):
        Run(model=built.data, card=built.card).to_tflite(__file__)
    with pytest.raises(ConfigError, match="has a new head"):
        write_back(widened.data, widened.card)
    with pytest.raises(ConfigError, match="was not imported"):
        write_back(keras.data, keras.card)
    with pytest.raises(ConfigError, match="NaN or infinite"):
        write_back(changed(built, lambda weights: weights * np.float32("nan")), built.card)


def test_constant_that_a_layer_after_the_chosen_output_shares_stays_frozen() -> None:
    graph = perceptron(6, 4, 4)
    first, second = graph.body.operators
    second.inputs[2] = first.inputs[2]
    built = imported(graph, outputs=[str(first.outputs[0])])
    assert [slot.name for slot in built.card.tensors] == ["fully_connected_0/kernel"]


def test_weights_that_another_subgraph_shares_are_not_written_back() -> None:
    model = perceptron(6, 4).model
    model.subgraphs = [model.subgraphs[0]] * 2
    original = encode(model)
    built = imported(original)
    assert any("Another subgraph" in note for note in built.notes)
    with pytest.raises(ConfigError, match="does not fit its original"):
        write_back(changed(built, lambda weights: weights + 1), built.card)


@pytest.mark.long
def test_weight_without_a_place_and_negative_variance_are_rejected() -> None:
    built = imported(ORIGINAL, examples=digits(0, 8)[0])
    first, *others = built.card.tensors
    renamed = replace(built.card, tensors=(replace(first, name="conv_2d_99/kernel"), *others))
    with pytest.raises(ConfigError, match="no place for weight 'conv_2d_99/kernel'"):
        write_back(built.data, renamed)
    with pytest.raises(ConfigError, match="negative variance"):
        write_back(changed(built, lambda weights: -weights - 1), built.card)


def test_weights_whose_scale_cannot_grow_are_reported_as_clipped(tmp_path, capsys) -> None:
    writer, original = Writer(1, 2), tmp_path / "original.tflite"
    right = writer.quantize(writer.graph.add_constant(np.zeros((2, 3), np.float32)), 0.01, 0)
    stored = np.array([127, -100, 50, 20, -30, 40], np.int8)
    writer.graph.model.buffers[writer.graph.body.tensors[right].buffer].data = stored.view(np.uint8)
    product = writer("BATCH_MATMUL", writer.quantize(0, 0.01, 0), right, shape=(1, 3), options="BatchMatMul")
    writer.quantize(product, 0.02, 0)
    original.write_bytes(encode(writer.graph.model))
    built = imported(original.read_bytes())
    assert not write_back(built.data, built.card).warning

    run = Run(model=changed(built, lambda weights: 2 * weights), card=built.card)
    with pytest.warns(UserWarning, match="clipped.* 2 of 6 in batch_matmul_0/right"):
        run.to_tflite(original)
    trained = run.save(tmp_path / "trained.tflite")
    _, said = call(capsys, "model", "export", trained, "--into", original, "--out", tmp_path / "new.tflite")
    assert "2 of 6 in batch_matmul_0/right" in said["warning"]


@pytest.mark.long
def test_only_weights_and_their_scales_change_and_an_appended_archive_stays() -> None:
    original = ORIGINAL + b"packed labels"
    built = imported(original, examples=digits(0, 8)[0])
    written = write_back(changed(built, lambda weights: weights * 3), built.card).data

    def without_weights(file: bytes) -> bytearray:
        content = bytearray(file)
        model = parse(content)
        for tensor in model.subgraphs[0].tensors:
            if model.buffers[tensor.buffer].data is not None and tensor.quantization.scale is not None:
                model.buffers[tensor.buffer].data[:] = tensor.quantization.scale[:] = 0
        return content

    assert written != original
    assert without_weights(written) == without_weights(original)


@pytest.mark.long
def test_card_covers_the_original_and_rejects_one_among_the_weights() -> None:
    built = imported(ORIGINAL)
    card, origin = built.card, built.card.origin
    assert origin is not None
    with pytest.raises(ConfigError, match="SHA-256 of the graph"):
        write_back(built.data[:-1] + b"!", card)
    for offset in (card.tensors[0].offset, origin.file.offset + 1):
        moved = replace(card, origin=replace(origin, file=replace(origin.file, offset=offset)))
        with pytest.raises(RemoteProtocolError, match="between the last weight and the end"):
            ModelCard.decode(moved.encode())


@pytest.mark.long_cases
@pytest.mark.parametrize(("kernel", "problem"), [(0, "is not a weight"), (9999, "no tensor 9999"), (1, "overlap")])
def test_card_that_names_an_activation_no_tensor_or_another_layers_kernel_is_rejected(kernel, problem) -> None:
    built = imported(perceptron(4, 4, 4))
    assert built.card.origin is not None
    first, second = built.card.origin.layers
    layers = first, replace(second, weights=second.weights | {"kernel": kernel})
    with pytest.raises(ConfigError, match=problem):
        write_back(built.data, replace(built.card, origin=replace(built.card.origin, layers=layers)))


@pytest.mark.long_cases
@pytest.mark.parametrize("value", [1e6, 3e38])
def test_weights_that_no_runtime_would_load_are_rejected(value) -> None:
    built = imported(ORIGINAL)
    with pytest.raises(ConfigError, match="too large"):
        write_back(changed(built, lambda weights: np.full_like(weights, value)), built.card)


@pytest.mark.long
def test_corrupt_original_with_a_matching_card_keeps_its_length_or_is_rejected() -> None:
    built, rng = imported(ORIGINAL), np.random.default_rng(0)
    trained = changed(built, lambda weights: weights * 2)
    for _ in range(300):
        data = np.frombuffer(trained, np.uint8).copy()
        data[-rng.integers(1, len(ORIGINAL), 20)] = rng.integers(0, 256, 20)
        card = replace(built.card, **file_fields(data.tobytes(), built.card.tensors))
        with suppress(ConfigError):
            assert len(write_back(data.tobytes(), card).data) == len(ORIGINAL)


def constant(dtype, *shape, scales=1, zero=0):
    """Return a tensor of zeros. One of integers has so many scales of 1 along its first axis."""
    grid = None
    if np.dtype(dtype).kind != "f":
        scale = np.ones((scales, *[1] * (len(shape) - 1)), np.float32)
        grid = Grid(scale, np.full(scale.shape, zero))
    return StoredTensor(name="", shape=shape, dtype=np.dtype(dtype), raw=np.zeros(shape, dtype), grid=grid)


def store(tensors, *, kind="FULLY_CONNECTED", uses=1, **values):
    """Store values by role in one layer with these tensors, and return what was clipped."""
    node = Node(number=0, kind=kind, inputs=(ABSENT_TENSOR, *range(len(tensors))), outputs=())
    layer = Layer(nodes=[node] * uses, weights={role: number for number, role in enumerate(values)})
    network = Network(tensors=tensors, nodes=layer.nodes, inputs={}, outputs={})
    places = {role: tensors[number] for role, number in layer.weights.items()}
    return _store_layer(
        origin_layer_of(network, layer), places, {role: np.array(each, np.float32) for role, each in values.items()}
    )


@pytest.mark.parametrize("scales", [[2, 1, 4], [4]], ids=["per filter", "per tensor"])
def test_kernel_and_integer_bias_grow_their_scales_together(scales) -> None:
    kernel, bias = constant("int8", 3, 1, scales=len(scales)), constant("int32", 3, scales=3)
    assert not store([kernel, bias], kernel=[[255], [8], [8]], bias=[8, 8, 2**32])
    assert kernel.grid.scale.ravel().tolist() == scales
    assert (bias.grid.scale == scales).all()
    assert (bias.raw * bias.grid.scale).tolist() == [8, 8, 2**32]


@pytest.mark.parametrize("sharing", [{}, {"bias": [0], "uses": 2}], ids=["frozen bias", "tied weights"])
def test_kernel_is_clipped_if_its_integer_bias_must_keep_its_scale(sharing) -> None:
    kernel = constant("int8", 1, 2)
    clipped = store([kernel, constant("int32", 1)], kernel=[[-255, 8]], **sharing)
    assert clipped == ["1 of 2 in fully_connected_0/kernel"]
    assert kernel.raw.tolist() == [[-127, 8]]


@pytest.mark.parametrize("extreme", [2 * 155.5, -2 * 100.5])
def test_uint8_kernel_without_a_bias_grows_around_its_zero_point(extreme) -> None:
    kernel = constant("uint8", 2, 1, zero=100)
    assert not store([kernel], kernel=[[extreme], [8]])
    assert (kernel.grid.scale.item(), kernel.raw[1, 0]) == (2, 104)


def test_integers_are_reported_as_clipped_only_beyond_one_step() -> None:
    slope = constant("uint8", 4, zero=100)
    assert store([slope], kind="PRELU", slope=[-102, -101, 156, 157]) == ["2 of 4 in prelu_0/slope"]
    assert slope.raw.tolist() == [0, 0, 255, 255]
    assert not store([slope], kind="PRELU", slope=[0, 0, 0, 0])


def test_float16_weights_are_clipped_instead_of_becoming_infinite() -> None:
    kernel = constant("float16", 1, 3)
    assert store([kernel], kernel=[[-1e5, 65504, 1e5]]) == ["2 of 3 in fully_connected_0/kernel"]
    assert kernel.raw.tolist() == [[-65504, 65504, 65504]]


def test_convolution_keeps_the_sum_of_each_input_channel_by_rounding_its_closest_call_up() -> None:
    kernel = constant("int8", 1, 1, 3, 2)
    store([kernel], kind="CONV_2D", kernel=[[[[0.45, 0.2], [0.4, 0.25], [0.35, 0.3]]]])
    assert kernel.raw.tolist() == [[[[1, 0], [0, 0], [0, 1]]]]


def test_convolution_keeps_the_sums_of_input_channels_whose_errors_cancel() -> None:
    kernel = constant("int8", 1, 1, 2, 2)
    store([kernel], kind="CONV_2D", kernel=[[[[0.4, -0.4], [0.3, -0.3]]]])
    assert kernel.raw.tolist() == [[[[1, -1], [0, 0]]]]
