"""Writes ONNX files with Python's standard library. The numbers of the fields are those of `onnx.proto`."""
import json
import struct
from array import array

FLOATS, BYTES, INTEGERS, SHORT_FLOATS = 1, 3, 7, 10


def message(*fields):
    """A protobuf message. Each field has a number and an integer, a float, a text, bytes, or a list of these."""
    encoded = []
    for number, value in fields:
        for value in value if isinstance(value, (list, tuple)) else [value]:
            if isinstance(value, int):
                encoded += varint(number << 3), varint(value)
            elif isinstance(value, float):
                encoded += varint(number << 3 | 5), struct.pack("<f", value)
            else:
                value = value.encode() if isinstance(value, str) else value
                encoded += varint(number << 3 | 2), varint(len(value)), value
    return b"".join(encoded)


def varint(number):
    encoded = bytearray()
    while number > 127:
        encoded.append(number & 127 | 128)
        number >>= 7
    return bytes([*encoded, number])


def value(name, *sides, kind=FLOATS):
    """Describes an input or an output. A side with a name can have any length."""
    sides = [message((2 if isinstance(side, str) else 1, side)) for side in sides]
    return message((1, name), (2, message((1, message((1, kind), (2, message((1, sides))))))))


class Graph:
    """Collects the weights and the nodes of a network."""

    def __init__(self):
        self.nodes, self.weights = [], []

    def constant(self, name, kind, shape, content):
        """A tensor. `content` has its numbers, which are of this `kind`, as bytes."""
        self.weights.append(message((1, shape), (2, kind), (8, name), (9, content)))
        return name

    def node(self, kind, inputs, output=None, outputs=1, domain=(), **attributes):
        """Returns the name of its output, or a list of names if there are several `outputs`."""
        output = output or f"{kind}{len(self.nodes)}"
        names = [output, *(f"{output}.{number}" for number in range(1, outputs))]
        encoded = []
        for name, content in attributes.items():
            field, code = {int: (3, 2), float: (2, 1), str: (4, 3), list: (8, 7)}[type(content)]
            encoded.append(message((1, name), (field, content), (20, code)))
        self.nodes.append(message((1, inputs), (2, names), (3, output), (4, kind), (5, encoded), (7, domain)))
        return output if outputs == 1 else names

    def file(self, name, version, side, outputs):
        """The network `name`, which uses this `version` of the operators, and images of `side` pixels."""
        outputs = [value(output, "images", count) for output, count in outputs.items()]
        return self.model(name, {"": version}, value("image", "images", 3, side, side), outputs)

    def model(self, name, versions, inputs, outputs):
        """`versions` are those of each set of operators."""
        graph = message((1, self.nodes), (2, name), (5, self.weights), (11, inputs), (12, outputs))
        return message((1, 8), (7, graph), (8, [message((1, name), (2, version)) for name, version in versions.items()]))


class Tensors:
    """The tensors in a file in the format of safetensors."""

    def __init__(self, path):
        with open(path, "rb") as file:
            (length,) = struct.unpack("<Q", file.read(8))
            self.header, self.numbers = json.loads(file.read(length)), file.read()

    def read(self, name):
        """Returns the shape and the numbers, which have 16 or 32 bits in the file."""
        tensor = self.header[name]
        begin, end = tensor["data_offsets"]
        numbers = self.numbers[begin:end]
        if tensor["dtype"] == "F16":
            numbers = struct.unpack(f"<{len(numbers) // 2}e", numbers)
        return tensor["shape"], array("f", numbers)


class Transformer(Graph):
    """What depends on weights alone is computed once, when the network is loaded."""

    def __init__(self, tensors):
        super().__init__()
        self.tensors, self.known = tensors, set()

    def weight(self, name):
        """Large tensors take half the bytes."""
        shape, numbers = self.tensors.read(name)
        if len(numbers) <= 4096:
            return self.constant(name, FLOATS, shape, numbers.tobytes())
        short = struct.pack(f"<{len(numbers)}e", *numbers)
        return self.node("Cast", [self.constant(name, SHORT_FLOATS, shape, short)], to=FLOATS)

    def integers(self, *numbers):
        name = "integers " + " ".join(map(str, numbers))
        if name not in self.known:
            self.known.add(name)
            self.constant(name, INTEGERS, [len(numbers)], struct.pack(f"<{len(numbers)}q", *numbers))
        return name

    def norm(self, x, name):
        return self.node("LayerNormalization", [x, self.weight(f"{name}.weight"), self.weight(f"{name}.bias")], epsilon=1e-6)
