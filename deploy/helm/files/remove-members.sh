#!/usr/bin/env bash
# Removes the members whose pods the StatefulSet is about to delete, so that they do not count as failed voters.
#
#   remove-members.sh NAME REPLICA_COUNT HOST_OF_THE_FIRST_POD_TO_DELETE
set -euo pipefail
name=$1 count=$2 surplus_host=$3

if ! status=$(quorate cluster status --json); then
    # An upgrade that deletes no pod may be the repair.
    getent ahosts "$surplus_host" >/dev/null || exit 0
    echo "cannot lower replicaCount to $count: the cluster has no leader, or refuses this job's login or TLS settings" >&2
    exit 1
fi

numbers=$(grep -oE "\"name\": ?\"$name-[0-9]+\"" <<<"$status" | sed -E 's/.*-([0-9]+)"/\1/' | sort -nru)
for number in $numbers; do
    if [ "$number" -ge "$count" ]; then
        quorate cluster remove "$name-$number"
    fi
done
