"""The PyTorch script that dlc is compared with: peer.py eager|compiled MODEL IMAGES OUT BATCH

Workers on all cores decode with libjpeg-turbo, and resize 8-bit pixels with AVX2. They start before
the model loads. The loop never waits for the GPU, and all batches have one shape.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import torch
from torchvision import io
from torchvision.transforms import InterpolationMode, v2

from networks import CLASSIFIERS, DEVICE, RESIZING, SIDE, Network


class Images(torch.utils.data.Dataset):  # type: ignore[misc]
    """The files, each as `[height, width, 3]` bytes for the `model`."""

    def __init__(self, files: list[str], model: str) -> None:
        size, resampling = RESIZING[model]
        self.files = files
        self.fit = v2.Compose([v2.Resize(size, InterpolationMode(resampling)), v2.CenterCrop(SIDE)])

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> torch.Tensor:
        image = io.decode_jpeg(io.read_file(self.files[index]), io.ImageReadMode.RGB)
        return self.fit(image).permute(1, 2, 0)


def write_table(files: list[str], values: torch.Tensor, model: str, out: str) -> None:
    # conda's torch needs a newer C++ library than the one that pyarrow would load before it.
    import pyarrow
    import pyarrow.parquet

    if model in CLASSIFIERS:
        confidence, label = values.softmax(1).max(1)
        columns = {"label": label.cpu().numpy(), "confidence": confidence.cpu().numpy()}
    else:
        flat = values.cpu().flatten().numpy()
        columns = {"embedding": pyarrow.FixedSizeListArray.from_arrays(flat, values.shape[1])}
    table = pyarrow.table({"file": files, **columns})
    pyarrow.parquet.write_table(table, out, use_dictionary=False, compression="none")


def main() -> None:
    style, directory, images, out, batch_text = sys.argv[1:]
    model = Path(directory)
    batch_size = int(batch_text)
    files = sorted(
        os.path.join(parent, name) for parent, _, names in os.walk(images) for name in names
    )
    loader = torch.utils.data.DataLoader(
        Images(files, model.name),
        batch_size,
        num_workers=len(os.sched_getaffinity(0)),
        pin_memory=DEVICE == "cuda",
        prefetch_factor=4,
    )
    batches = iter(loader)
    network = Network(model)
    run = torch.compile(network) if style == "compiled" else network
    results = []
    with torch.inference_mode():
        for batch in batches:
            count = len(batch)
            pixels = batch.to(DEVICE, non_blocking=True)
            if count < batch_size:
                pixels = torch.cat([pixels, pixels.new_zeros(batch_size - count, SIDE, SIDE, 3)])
            results.append(run(pixels)[:count])
        write_table(files, torch.cat(results), model.name, out)


if __name__ == "__main__":
    main()
