#!/bin/sh
# Stands in for `kubectl --namespace NAMESPACE exec POD --container=NAME -- COMMAND`, which needs a real kubelet.
if [ "$3" = exec ]; then
    enter=/run/exec/$2/$4/${5#--container=}
    shift 6
    exec sh "$enter" "$@"
fi
PATH=${PATH#*:} exec kubectl "$@"
