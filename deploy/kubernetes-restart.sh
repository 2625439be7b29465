#!/bin/sh
# Replaces the pods of kubernetes.yaml one at a time, so that they get the changes that were applied.
# Arguments go to kubectl, such as --namespace NAME.
#
# It evicts the pods, so the PodDisruptionBudget refuses to stop one while another is not ready.
set -eu

namespace=$(kubectl "$@" get statefulset quorate --output 'jsonpath={.metadata.namespace}')
pods=$(kubectl "$@" get pods --selector app=quorate --output 'jsonpath={.items[*].metadata.name}')
left=$pods
while [ -n "$left" ]; do
    refused=
    # A pod that is not ready may need the change, so one refusal does not hold up the others.
    for pod in $left; do
        eviction='{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "'$pod'"}}'
        if echo "$eviction" | kubectl "$@" create --raw "/api/v1/namespaces/$namespace/pods/$pod/eviction" --filename - >/dev/null; then
            echo "$pod restarts"
        else
            refused="$refused $pod"
        fi
    done
    left=$refused
    sleep 5
done
until [ "$(kubectl "$@" get poddisruptionbudget quorate --output 'jsonpath={.status.disruptionsAllowed}')" = 1 ]; do
    sleep 1
done
echo "All pods have restarted, and are ready."
