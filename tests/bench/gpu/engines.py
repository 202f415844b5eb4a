"""Times PyTorch alone, on pixels that are on the GPU already.

The method is the one with which a node of dlc times its candidate: the best of a few single
batches. Compiling here also fills the cache with which the compiled script starts.
"""

from __future__ import annotations

import multiprocessing
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

TURNS = 5
COMPILE_SECONDS_MAX = 240


@dataclass
class EngineRates:
    """Images per second in float16."""

    eager: float
    compiled: float


def best_rate(network: Any, pixels: Any) -> float:
    times = []
    for _ in range(TURNS):
        # The node's timing lets the GPU rest between its batches too.
        time.sleep(0.02)
        started = time.perf_counter()
        network(pixels).cpu()
        times.append(time.perf_counter() - started)
    return len(pixels) / min(times)


def measure_model(directory: Path, batch_size: int, compiled: Any, turn: Any) -> EngineRates:
    """Compiles beside the other models, waits for all, and then has the GPU for itself."""
    import torch

    from networks import DEVICE, SIDE, Network

    try:
        eager = Network(directory)
        networks = [eager, torch.compile(eager)]
        with torch.inference_mode():
            shape = (batch_size, SIDE, SIDE, 3)
            pixels = torch.randint(0, 256, shape, dtype=torch.uint8, device=DEVICE)
            for network in networks:
                network(pixels).cpu()
    finally:
        compiled.wait()
    with turn, torch.inference_mode():
        return EngineRates(*(best_rate(network, pixels) for network in networks))


def measure(directories: list[Path], batch_size: int) -> list[EngineRates]:
    context = multiprocessing.get_context("spawn")
    with context.Manager() as manager, ProcessPoolExecutor(len(directories), context) as pool:
        compiled = manager.Barrier(len(directories), timeout=COMPILE_SECONDS_MAX)
        turn = manager.Lock()
        futures = [
            pool.submit(measure_model, directory, batch_size, compiled, turn)
            for directory in directories
        ]
        return [future.result() for future in futures]
