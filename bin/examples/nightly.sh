#!/bin/sh
# Keeps a table of embeddings up to date. Each run computes only the images that are new, have
# changed or have failed before, and a run that was interrupted continues. In a crontab:
#
#     0 3 * * *  nightly.sh s3://photos/uploads s3://tables/embeddings/
#
# With DLC_NODE=HOST:PORT a cluster does the work, and otherwise this machine.
set -u

counts=$(dlc --json infer facebook/dinov2-small "$1" --out "$2")
status=$?
echo "$counts"

# Status 3 means error rows or stale rows. A few bad images are normal. But a stale row belongs to an
# input that was readable before, so someone should check the mount or the credentials.
if [ $status -eq 3 ] && echo "$counts" | grep -q '"stale":0[,}]'; then
    echo "some images have an error row: the column 'error' says why" >&2
    exit 0
fi
exit $status
