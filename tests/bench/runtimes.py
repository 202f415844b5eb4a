"""Single-threaded ONNX Runtime and OpenVINO baselines for `make bench-models`.

Usage: runtimes.py onnxruntime|openvino MODEL.onnx

Prints `ready` once the model is loaded. For each line `BATCH_SIZE SECONDS` on stdin, it then runs
batches for that long, and prints the median time per image in milliseconds. As in models.rs,
element i of the input tensor is sin(i).
"""

import pathlib
import statistics
import sys
import time

import numpy


def load_onnxruntime(model):
    """Returns a function from a batch shape to an inference function, and the image shape."""
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    options.inter_op_num_threads = 1
    session = onnxruntime.InferenceSession(model, options, providers=["CPUExecutionProvider"])
    name = session.get_inputs()[0].name
    shape = session.get_inputs()[0].shape

    def run(batch):
        if shape[0] != 1:
            return session.run(None, {name: batch})[0]
        return numpy.concatenate([session.run(None, {name: image[None]})[0] for image in batch])

    return lambda _: run, shape[1:]


def load_openvino(model):
    """Like `load_onnxruntime`. The model is compiled once per batch shape."""
    import openvino

    core = openvino.Core()
    settings = {"INFERENCE_NUM_THREADS": 1, "NUM_STREAMS": 1, "INFERENCE_PRECISION_HINT": "f32"}
    compiled = {}

    def runner_for(shape):
        if shape not in compiled:
            reshaped = core.read_model(model)
            reshaped.reshape(list(shape))
            compiled[shape] = core.compile_model(reshaped, "CPU", settings).create_infer_request()
        request = compiled[shape]
        return lambda batch: request.infer([batch])[0]

    dimensions = list(core.read_model(model).inputs[0].partial_shape)
    return runner_for, [dimension.get_length() for dimension in dimensions[1:]]


def main():
    runtime, path = sys.argv[1:]
    load = {"onnxruntime": load_onnxruntime, "openvino": load_openvino}[runtime]
    runner_for, image_shape = load(pathlib.Path(path).read_bytes())
    print("ready", flush=True)
    for line in sys.stdin:
        batch_size, seconds = line.split()
        shape = (int(batch_size), *image_shape)
        batch = numpy.sin(numpy.arange(numpy.prod(shape), dtype=numpy.float64))
        batch = batch.astype(numpy.float32).reshape(shape)
        run = runner_for(shape)
        run(batch)
        times = []
        end = time.perf_counter() + float(seconds)
        while not times or time.perf_counter() < end:
            start = time.perf_counter()
            run(batch)
            times.append(time.perf_counter() - start)
        print(1e3 * statistics.median(times) / shape[0], flush=True)


if __name__ == "__main__":
    main()
