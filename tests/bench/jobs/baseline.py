"""A single-machine baseline for `classify`: Pillow and ONNX Runtime, with one process per core.

Usage: baseline.py MODEL.onnx CROP_SIZE SHORTER_SIDE DIRECTORY
"""

import os
import sys
from multiprocessing import Pool

import numpy


def start_session(model):
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    return onnxruntime.InferenceSession(model, options, providers=["CPUExecutionProvider"])


def preprocess(file, crop_size, shorter_side):
    from PIL import Image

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
    return pixels.transpose(2, 0, 1)


def predict(session, batch):
    return session.run(None, {session.get_inputs()[0].name: batch})[0].argmax(1)


def load_session(model):
    global session
    session = start_session(model)


def classify(arguments):
    return arguments[0], int(predict(session, preprocess(*arguments)[None])[0])


if __name__ == "__main__":
    model, crop_size, shorter_side, directory = sys.argv[1:]
    files = sorted(os.path.join(directory, name) for name in os.listdir(directory))
    arguments = [(file, int(crop_size), int(shorter_side)) for file in files]
    with Pool(len(os.sched_getaffinity(0)), load_session, [model]) as pool:
        for row in pool.imap(classify, arguments, 4):
            print(*row, sep=",")
