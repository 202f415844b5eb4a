"""A minimal ONNX writer and safetensors reader that need only Python's standard library.

Protobuf field numbers are those of `onnx.proto`.
"""

import json
import struct
from array import array

# `TensorProto.DataType`
FLOAT = 1
INT8 = 3
INT64 = 7
FLOAT16 = 10

IR_VERSION = 8
# For each Python type: the field of `AttributeProto` that holds it, and its `AttributeType`.
ATTRIBUTE_ENCODINGS = {int: (3, 2), float: (2, 1), str: (4, 3), list: (8, 7)}


def message(*fields):
    """Encodes a protobuf message from (field number, value) pairs.

    A value is an int, a float, a str, bytes, or a list of these for a repeated field.
    """
    encoded = []
    for number, values in fields:
        for value in values if isinstance(values, (list, tuple)) else [values]:
            if isinstance(value, int):
                encoded += varint(number << 3), varint(value)
            elif isinstance(value, float):
                encoded += varint(number << 3 | 5), struct.pack("<f", value)
            else:
                payload = value.encode() if isinstance(value, str) else value
                encoded += varint(number << 3 | 2), varint(len(payload)), payload
    return b"".join(encoded)


def varint(value):
    encoded = bytearray()
    while value > 127:
        encoded.append(value & 127 | 128)
        value >>= 7
    return bytes([*encoded, value])


def value_info(name, *shape, dtype=FLOAT):
    """Encodes the `ValueInfoProto` of a graph input or output. A str is a dynamic dimension."""
    dimensions = [message((2 if isinstance(size, str) else 1, size)) for size in shape]
    tensor_type = message((1, dtype), (2, message((1, dimensions))))
    return message((1, name), (2, message((1, tensor_type))))


class Graph:
    """Builds an ONNX graph. Tensors are referred to by name."""

    def __init__(self):
        self.nodes = []
        self.initializers = []

    def constant(self, name, dtype, shape, raw_data):
        """Adds an initializer, and returns its name."""
        self.initializers.append(message((1, shape), (2, dtype), (8, name), (9, raw_data)))
        return name

    def node(self, op_type, inputs, output=None, outputs=1, domain=(), **attributes):
        """Adds a node. Returns the name of its output, or a list of names if `outputs` > 1."""
        output = output or f"{op_type}{len(self.nodes)}"
        names = [output, *(f"{output}.{index}" for index in range(1, outputs))]
        encoded = []
        for name, value in attributes.items():
            field, attribute_type = ATTRIBUTE_ENCODINGS[type(value)]
            encoded.append(message((1, name), (field, value), (20, attribute_type)))
        self.nodes.append(
            message((1, inputs), (2, names), (3, output), (4, op_type), (5, encoded), (7, domain))
        )
        return output if outputs == 1 else names

    def image_classifier(self, name, opset, image_size, outputs):
        """Serializes a model for batches of square RGB images. `outputs` maps names to widths."""
        image = value_info("image", "images", 3, image_size, image_size)
        outputs = [value_info(output, "images", width) for output, width in outputs.items()]
        return self.model(name, {"": opset}, image, outputs)

    def model(self, name, opsets, inputs, outputs):
        """Serializes the `ModelProto`. `opsets` maps operator domains to versions."""
        graph = message(
            (1, self.nodes), (2, name), (5, self.initializers), (11, inputs), (12, outputs)
        )
        opset_imports = [message((1, domain), (2, version)) for domain, version in opsets.items()]
        return message((1, IR_VERSION), (7, graph), (8, opset_imports))


class Safetensors:
    """A safetensors file, read into memory."""

    def __init__(self, path):
        with open(path, "rb") as file:
            (header_length,) = struct.unpack("<Q", file.read(8))
            self.header = json.loads(file.read(header_length))
            self.data = file.read()

    def read(self, name):
        """Returns the shape and the f32 values of an F16 or F32 tensor."""
        tensor = self.header[name]
        start, end = tensor["data_offsets"]
        data = self.data[start:end]
        if tensor["dtype"] == "F16":
            data = struct.unpack(f"<{len(data) // 2}e", data)
        return tensor["shape"], array("f", data)
