#!/bin/sh
# Keeps a table of embeddings up to date. Each run computes only the images that are new, have
# changed or have failed before, and a run that was interrupted continues. In a crontab:
#
#     0 3 * * *  nightly.sh s3://photos/uploads s3://tables/embeddings/
#
# With DLC_NODE=HOST:PORT a cluster does the work, and otherwise this machine.
set -u

dlc infer facebook/dinov2-small "$1" --out "$2"
status=$?

# Status 3 means that the table is complete, but some images have an error row.
if [ $status -eq 3 ]; then
    echo "some images could not be read: the next run tries them again" >&2
    exit 0
fi
exit $status
