"""Writes a `Pipeline` as a directory that dlc can import and verify.

| file | contents |
|---|---|
| model.onnx | the graph, with the input `pixel_values` |
| config.json, preprocessor_config.json | the labels and the resolved preprocessing |
| reference.json | what the original pipeline computes for each test image |
| NAME.png, NAME.jpg, NAME.f32 | a test image, and its input tensor as little-endian floats |
"""

import json
import traceback

import torch
from PIL import Image

from . import Refusal, test_images

# The limit of a protobuf message, and so of a model in dlc.
FILE_BYTES_MAX = 2**31 - 1


def write(pipeline, out, report):
    """Writes the files into the directory `out`. Calls `report` with the name of each step."""
    report("running the original model on test images")
    probe = pipeline.preprocess(Image.new("RGB", (256, 256)))
    paths = test_images.write(out, min(probe.shape[2:]))
    samples = [run_original(pipeline, path) for path in paths]
    try:
        reference = json.dumps({**pipeline.settings, "samples": samples}, allow_nan=False)
    except ValueError:
        raise Refusal("the model returns NaN or infinity in PyTorch: check its weights") from None
    (out / "reference.json").write_text(reference)
    for name, contents in pipeline.files.items():
        (out / name).write_text(json.dumps(contents, indent=2))

    report("converting the model to ONNX, which can take a few minutes")
    example = pipeline.preprocess(Image.open(paths[0]))
    has_variable_size = len({tuple(sample["shape"]) for sample in samples}) > 1
    program = convert(pipeline.graph, example, list(samples[0]["outputs"]), has_variable_size)
    size = sum(value.const_value.nbytes for value in program.model.graph.initializers.values())
    if size > FILE_BYTES_MAX:
        raise Refusal(
            f"the model has {size / 1e9:.1f} GB of float32 weights, but the limit is 2 GB: choose "
            "a smaller variant"
        )
    strip_metadata(program.model)
    program.save(out / "model.onnx", external_data=False)


def strip_metadata(model):
    """Makes the file reproducible: PyTorch records stack traces, with paths and line numbers."""
    for graph in [*model.graphs(), *model.functions.values()]:
        values = [*graph.inputs, *getattr(graph, "initializers", {}).values()]
        values += [value for node in graph for value in node.outputs]
        for item in [graph, *graph, *values]:
            item.metadata_props.clear()
            item.doc_string = None


@torch.no_grad()
def run_original(pipeline, path):
    """Writes the input tensor of an image, and returns the image's entry in reference.json."""
    image = Image.open(path).convert("RGB")
    pixel_values = pipeline.preprocess(image)
    tensor_path = path.with_suffix(".f32")
    pixel_values.numpy().astype("<f4").tofile(tensor_path)
    outputs = pipeline.graph(pixel_values)
    return {
        "image": path.name,
        "tensor": tensor_path.name,
        "shape": list(pixel_values.shape[1:]),
        "outputs": {name: values.flatten().tolist() for name, values in outputs.items()},
        "predictions": pipeline.predict(pixel_values, image.size) if pipeline.predict else [],
    }


def convert(graph, example, output_names, has_variable_size):
    """Returns the ONNX program. Its batch size is dynamic if the model allows that."""

    def trace(pixel_values, dynamic_axes):
        return torch.onnx.export(
            graph,
            (pixel_values,),
            dynamo=True,
            dynamic_shapes=({axis: torch.export.Dim.DYNAMIC for axis in dynamic_axes},),
            input_names=["pixel_values"],
            output_names=output_names,
            verbose=False,
        )

    if has_variable_size:
        # Images of different sizes cannot share a batch.
        return trace(example, [2, 3])
    try:
        # The tracer takes a size of 1 for a constant.
        return trace(example.repeat(2, 1, 1, 1), [0])
    except torch.onnx.OnnxExporterError:
        traceback.print_exc()
        return trace(example, [])
