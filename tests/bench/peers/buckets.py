"""A workload's images as tar shards, in MinIO on a host of its own."""

import contextlib
import shutil
import subprocess
import sys
import tarfile

from hosts import Host, wait_until

ADDRESS = "s3://images"
SHARD_IMAGES = 400
KEY = "benchmark"
UPLOAD = """
import os, sys, pyarrow.fs
endpoint = os.environ["AWS_ENDPOINT_URL"]
store = pyarrow.fs.S3FileSystem(allow_bucket_creation=True, endpoint_override=endpoint)
store.create_dir("images")
pyarrow.fs.copy_files(sys.argv[1], "images", destination_filesystem=store)
"""


def write_shards(images, directory):
    paths = sorted(images.iterdir())
    directory.mkdir(parents=True)
    for first in range(0, len(paths), SHARD_IMAGES):
        with tarfile.open(directory / f"{first:05}.tar", "w", format=tarfile.USTAR_FORMAT) as shard:
            for path in paths[first : first + SHARD_IMAGES]:
                shard.add(path, path.name)


@contextlib.contextmanager
def serve(workload):
    """Yields the start of a command line that gives its program access to the shards.

    Those of a directory of images are below ADDRESS/NAME, where NAME is that of the directory.
    """
    if not shutil.which("minio"):
        sys.exit("error: `minio` is missing: install it, or micromamba")
    with Host() as host:
        login = [f"MINIO_ROOT_USER={KEY}", f"MINIO_ROOT_PASSWORD={KEY}", "MINIO_UPDATE=off"]
        host.start(["env", *login, "minio", "server", "--quiet", host.home / "data"])
        access = ["env", f"AWS_ENDPOINT_URL=http://{host.address}:9000", "AWS_REGION=us-east-1"]
        access += [f"AWS_ACCESS_KEY_ID={KEY}", f"AWS_SECRET_ACCESS_KEY={KEY}"]
        access += ["AWS_EC2_METADATA_DISABLED=true"]
        for images in [workload.images, workload.first_images]:
            write_shards(images, host.home / "shards" / images.name)

        def upload():
            with contextlib.suppress(subprocess.CalledProcessError):
                host.run([*access, sys.executable, "-c", UPLOAD, host.home / "shards"])
                return True

        wait_until("MinIO has the shards", upload)
        yield access
