"""What somebody would write who has one machine: Pillow and ONNX Runtime, a process for each core.

    plain_classify.py NETWORK.onnx SIDE RESIZE FOLDER
"""

import os
import sys
from multiprocessing import Pool

import numpy


def start(network):
    global session
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(network, options, providers=["CPUExecutionProvider"])


def classify(arguments):
    from PIL import Image

    file, side, shorter = arguments
    image = Image.open(file)
    image.draft("RGB", (2 * shorter, 2 * shorter))
    image = image.convert("RGB")
    scale = shorter / min(image.size)
    image = image.resize([max(shorter, round(length * scale)) for length in image.size], Image.BICUBIC)
    left, top = (image.width - side) // 2, (image.height - side) // 2
    pixels = numpy.asarray(image.crop((left, top, left + side, top + side)), numpy.float32) / 255
    pixels = (pixels - numpy.float32([0.485, 0.456, 0.406])) / numpy.float32([0.229, 0.224, 0.225])
    batch = {session.get_inputs()[0].name: pixels.transpose(2, 0, 1)[None]}
    return file, int(session.run(None, batch)[0].argmax())


if __name__ == "__main__":
    network, side, shorter, folder = sys.argv[1:]
    files = sorted(os.path.join(folder, name) for name in os.listdir(folder))
    arguments = [(file, int(side), int(shorter)) for file in files]
    with Pool(len(os.sched_getaffinity(0)), start, [network]) as pool:
        for row in pool.imap(classify, arguments, 4):
            print(*row, sep=",")
