"""A single-machine baseline for `classify`: Pillow and ONNX Runtime, with one process per core.

Usage: baseline.py MODEL.onnx CROP_SIZE SHORTER_SIDE DIRECTORY
"""

import os
import sys
from multiprocessing import Pool

import numpy


def load_session(model):
    global session
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(model, options, providers=["CPUExecutionProvider"])


def classify(arguments):
    from PIL import Image

    file, crop_size, shorter_side = arguments
    image = Image.open(file)
    image.draft("RGB", (2 * shorter_side, 2 * shorter_side))
    image = image.convert("RGB")
    scale = shorter_side / min(image.size)
    size = [max(shorter_side, round(length * scale)) for length in image.size]
    image = image.resize(size, Image.BICUBIC)
    left = (image.width - crop_size) // 2
    top = (image.height - crop_size) // 2
    image = image.crop((left, top, left + crop_size, top + crop_size))
    pixels = numpy.asarray(image, numpy.float32) / 255
    pixels = (pixels - numpy.float32([0.485, 0.456, 0.406])) / numpy.float32([0.229, 0.224, 0.225])
    batch = {session.get_inputs()[0].name: pixels.transpose(2, 0, 1)[None]}
    return file, int(session.run(None, batch)[0].argmax())


if __name__ == "__main__":
    model, crop_size, shorter_side, directory = sys.argv[1:]
    files = sorted(os.path.join(directory, name) for name in os.listdir(directory))
    arguments = [(file, int(crop_size), int(shorter_side)) for file in files]
    with Pool(len(os.sched_getaffinity(0)), load_session, [model]) as pool:
        for row in pool.imap(classify, arguments, 4):
            print(*row, sep=",")
