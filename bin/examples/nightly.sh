#!/bin/sh
# Keeps a table of embeddings up to date. Each run computes only the images that are new, have
# changed or have failed before, and a run that was interrupted continues. In a crontab:
#
#     0 3 * * *  nightly.sh s3://photos/uploads s3://tables/embeddings/
#
# The results of deleted images stay in the table. To remove them, add --prune after the table.
# With DLC_NODE=HOST:PORT a cluster does the work, and otherwise this machine.
set -u

dataset=$1
table=$2
shift 2
counts=$(dlc --json infer facebook/dinov2-small "$dataset" --out "$table" "$@")
status=$?
echo "$counts"

# Status 3 means error rows, stale rows, or that --prune was refused. A few bad images are normal. In
# the other two cases, someone should check the mount or the credentials.
if [ $status -eq 3 ] && echo "$counts" | grep '"stale":0[,}]' | grep -q '"prune_refusal":null'; then
    echo "some images have an error row: the column 'error' says why" >&2
    exit 0
fi
exit $status
