"""Writes state dicts with PyTorch, together with the values that PyTorch reads from them.

Usage: weights.py cases DIRECTORY COUNT
       weights.py fixture data/fixtures/state_dict.bin

weights/tests/reference.rs runs the first form. For each `N.bin`, the file `N.safetensors` has
the expected tensors, and `N.floats` has the floating-point tensors in float32. The files in
`unsupported/` are valid, but are not plain weights. It needs safetensors and torch.
"""

import random
import sys
from collections import OrderedDict
from pathlib import Path

import torch
from safetensors.torch import save_file

FLOATS = [torch.float32, torch.float16, torch.bfloat16]
OTHERS = [torch.float64, torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8, torch.bool]


def random_tensor(rng):
    shape = [rng.choice([0, 1, 1, 2, 3, 3, 5, 7, 20]) for _ in range(rng.randrange(5))]
    return (torch.randn(shape) * 10 ** rng.randint(-6, 4)).to(rng.choice(FLOATS * 6 + OTHERS))


def random_view(rng, tensor):
    if tensor.dim() == 0:
        return tensor.expand(rng.randrange(4))
    axis = rng.randrange(tensor.dim())
    size = tensor.shape[axis]
    kind = rng.choice(["transpose", "slice", "select", "expand", "unfold"])
    if kind == "transpose":
        return tensor.transpose(axis, rng.randrange(tensor.dim()))
    if kind == "slice":
        part = slice(rng.randint(0, size // 2), None, rng.randint(1, 3))
        return tensor[(slice(None),) * axis + (part,)]
    if kind == "select" and size > 0:
        return tensor.select(axis, rng.randrange(size))
    if kind == "unfold" and size > 1:
        return tensor.unfold(axis, 2, 1)
    shape = list(tensor.shape)
    shape.insert(axis, rng.randint(1, 3))
    return tensor.unsqueeze(axis).expand(shape)


def random_state_dict(rng, count):
    module = torch.nn.Sequential(torch.nn.Conv2d(2, 3, 1), torch.nn.BatchNorm2d(3))
    state = rng.choice([{}, OrderedDict(), module.state_dict()])
    for index in range(count):
        is_shared = state and rng.random() < 0.3
        tensor = rng.choice(list(state.values())) if is_shared else random_tensor(rng)
        for _ in range(rng.randrange(4) if tensor.dim() < 6 else 0):
            tensor = random_view(rng, tensor.detach())
        if tensor.is_floating_point() and rng.random() < 0.2:
            tensor = torch.nn.Parameter(tensor, requires_grad=rng.random() < 0.5)
        state[f"layer.{index}.größe"] = tensor
    return state


def write_case(path, state, protocol):
    torch.save(state, path, pickle_protocol=protocol)
    loaded = torch.load(path, weights_only=protocol == 2)
    dense = {
        name: tensor.detach().clone(memory_format=torch.contiguous_format)
        for name, tensor in loaded.items()
    }
    save_file(dense, path.with_suffix(".safetensors"))
    floats = {name: tensor.float() for name, tensor in dense.items() if tensor.dtype in FLOATS}
    save_file(floats, path.with_suffix(".floats"))


def write_unsupported(directory):
    directory.mkdir()
    values = torch.ones(2, 2)
    objects = {
        "nested": {"state_dict": {"weight": values}},
        "epoch": {"weight": values, "epoch": 3},
        "module": torch.nn.Linear(2, 2),
        "negated": {"weight": torch._neg_view(values)},
        "conjugated": {"weight": values.to(torch.complex64).conj()},
        "sparse": {"weight": values.to_sparse()},
        "meta": {"weight": values.to("meta")},
        "float8": {"weight": values.to(torch.float8_e4m3fn)},
    }
    for name, value in objects.items():
        torch.save(value, directory / name)
    torch.save({"weight": values}, directory / "legacy", _use_new_zipfile_serialization=False)
    torch.jit.trace(torch.nn.Linear(2, 2), values).save(str(directory / "torchscript"))


def write_cases(directory, count):
    torch.manual_seed(0)
    rng = random.Random(0)
    for index in range(count):
        # The first two pickles need several batches of items, and the second needs several frames.
        state = random_state_dict(rng, 2500 if index < 2 else rng.randrange(12))
        write_case(directory / f"{index}.bin", state, [2, 4, 2, 3, 2, 5][index % 6])
    write_unsupported(directory / "unsupported")


def write_fixture(path):
    matrix = torch.arange(6.0).reshape(2, 3)
    state = torch.nn.BatchNorm1d(2).state_dict()
    state["matrix"] = matrix
    state["transposed"] = matrix.T
    state["column"] = matrix[:, 1]
    state["expanded"] = matrix[1].expand(2, 3)
    state["scalar"] = matrix[1, 1]
    state["empty"] = torch.zeros(2, 0)
    state["half"] = (matrix / 4).half().T
    state["bfloat"] = torch.nn.Parameter(-matrix.bfloat16())
    torch.save(state, path)


if __name__ == "__main__":
    if sys.argv[1] == "fixture":
        write_fixture(Path(sys.argv[2]))
    else:
        write_cases(Path(sys.argv[2]), int(sys.argv[3]))
