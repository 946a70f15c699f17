#!/bin/bash
# Resizes a sharded cluster, one node at a time, and migrates its keys.
#
# Each migration runs detached in the first pod, so it keeps forwarding writes while this script is interrupted. The next
# run finds it there, and finishes it before anything else.
set -euo pipefail

usage="Usage: resize.sh RELEASE NODES [--OPTION=VALUE]...

Resizes a Helm release of this chart, and keeps its keys. Repeat the command after an interruption.

  --namespace=NAME     The namespace of the release
  --placement=CLIENT   The clients' hashing scheme, which a cluster with little traffic cannot detect
  --refresh=SECONDS    Time within which all clients get each new node list [default: 90]
  --rate=NUMBER        Migrate at most this many items per second

Other options, such as those for TLS, go to larder in the pods."

fail() {
    echo "resize.sh: $*" >&2
    exit 1
}

if [[ ${1-} = --help ]]; then
    echo "$usage"
    exit
fi
[[ ${2-} =~ ^[1-9][0-9]*$ ]] || fail "$usage"
release=$1 wanted=$2
chart=$(cd "$(dirname "$0")" && pwd)
state=/var/lib/larder/resize
namespace=$(helm env HELM_NAMESPACE)
larder=(larder)
pace=()
for option in "${@:3}"; do
    case $option in
        --namespace=*) namespace=${option#*=} ;;
        --refresh=* | --rate=*) pace+=("$option") ;;
        --namespace | -n | --refresh | --rate) fail "$usage" ;;
        *) larder+=("$option") ;;
    esac
done

helm() { command helm --namespace "$namespace" "$@"; }
kubectl() { command kubectl --namespace "$namespace" ${HELM_KUBECONTEXT:+"--context=$HELM_KUBECONTEXT"} "$@"; }
in_pod() { kubectl exec "$name-$1" --container=larderd -- "${@:2}"; }
in_state() { in_pod 0 sh -c "mkdir -p $state && cd $state && $1" sh "${@:2}"; }

# Sets the number of pods and of listed nodes. With --reuse-values, null would not reset listedCount.
scale() {
    pods=$1 listed=${2:-$1}
    echo "setting replicaCount=$1 listedCount=$2"
    helm upgrade "$release" "$chart" --reuse-values --set "replicaCount=$1,listedCount=$2" > /dev/null
}

# Waits until this many pods are ready, and serve the current list.
await_pods() {
    local number nodes
    local readiness='jsonpath={.metadata.deletionTimestamp}{.status.conditions[?(@.type=="Ready")].status}'
    for ((number = 0; number < $1; number++)); do
        echo "waiting until $name-$number is ready and lists $listed nodes"
        while true; do
            if [[ $(kubectl get pod "$name-$number" --ignore-not-found --output "$readiness") = True ]]; then
                nodes=$(in_pod "$number" "${larder[@]}" --json cluster nodes)
                [[ $(grep -o '"port"' <<< "$nodes" | wc -l) -ne $listed ]] || break
            fi
            sleep 5
        done
    done
}

# Migrates the keys from $1 nodes to $2, which is one more or one fewer.
migrate() {
    local change address output log shown='' count
    echo "migrating keys from $1 to $2 nodes"
    if (($2 > $1)); then
        address=$(kubectl get pod "$name-$1" --output 'jsonpath={.status.podIP}')
        change=(join "$name-$1.$domain|$address|11211")
    else
        change=(leave "$name-$2.$domain")
    fi
    # The command inherits the lock, and holds it until it exits. One that is running or has succeeded is not repeated.
    in_state "exec 9> lock && if flock -n 9 && ! [ -e succeeded ]; then
        echo $1 $2 > step && : > log
        setsid sh -c '\"\$@\" && touch succeeded' sh \"\$@\" < /dev/null > log 2>&1 &
    fi" "${larder[@]}" cluster "${change[@]}" ${pace[@]+"${pace[@]}"}
    while true; do
        output=$(in_state 'if ! flock -n lock true; then echo running; elif [ -e succeeded ]; then echo succeeded
            else echo failed; fi; cat log; echo .')
        log=${output#*$'\n'} log=${log%.}
        printf %s "${log:${#shown}}" | sed -e '/^[^ ]*:11211$/d' -e '/: change it there/d' -e 's/\. Now change.*//' -e 's/^/  /'
        shown=$log
        [[ $output = running* ]] || break
        count=$(awk '/Now change the list/ { count = 0 } /^[^ ]*:11211$/ { count++ } END { print count + 0 }' <<< "$log")
        ((count == 0 || count == listed)) || scale "$pods" "$count"
        sleep 5
    done
    if [[ $log = *": change it there"* && $log != *"does not answer"* ]]; then
        echo "  there are no keys to migrate"
        scale "$pods" "$2"
    elif [[ $output = failed* && ! ($listed = "$2" && $log = *" in the node list; "*) ]]; then
        # A step must be finished once clients have its list. Until then, the next run may choose another size.
        ((listed == $2)) || in_state 'rm -f step'
        fail "the migration has failed; fix the cause, and repeat this command"
    fi
    in_state 'rm -f succeeded step'
}

manifest=$(helm get manifest "$release")
[[ $manifest = *--cluster-dns-names=/etc/larder/cluster/nodes* ]] ||
    fail "$release is not a sharded cluster with the chart's own node list"
# Another version of the chart would replace the pods in the middle of a migration.
version=larder-$(sed -n 's/^version: //p' "$chart/Chart.yaml")
installed=$(helm list --filter "^$release\$" --output yaml | sed -n 's/^ *chart: //p')
[[ $installed = "$version" ]] || fail "$release uses the chart $installed, but this script belongs to $version"

name=$(awk '/^  serviceName: / { print $2 }' <<< "$manifest")
pods=$(kubectl get statefulset "$name" --output 'jsonpath={.spec.replicas}')
names=$(kubectl get configmap "$name-nodes" --output 'jsonpath={.data.nodes}')
listed=$(grep -c . <<< "$names")
domain=${names%%.:*} domain=${domain#*.}

# Wrong options must fail before anything changes.
in_pod 0 "${larder[@]}" cluster nodes > /dev/null
step=$(in_state 'touch step && cat step')
if [[ $step ]]; then
    migrate "${step% *}" "${step#* }"
fi
if [[ $manifest = *volumeClaimTemplates:* ]]; then
    # Kubernetes keeps the volume of a removed pod if its number returns before it has stopped. Its items are stale.
    for ((number = pods; number < wanted; number++)); do
        kubectl delete persistentvolumeclaim "items-$name-$number" --ignore-not-found
    done
fi
if ((listed != wanted)); then
    scale $((wanted > listed ? wanted : listed)) "$listed"
    # An update in progress would replace pods during the migration.
    kubectl rollout status "statefulset/$name"
fi
while true; do
    await_pods $((wanted > listed ? wanted : listed))
    ((listed != wanted)) || break
    migrate "$listed" $((wanted > listed ? listed + 1 : listed - 1))
done
scale "$wanted" ''
echo "$release has $wanted nodes"
