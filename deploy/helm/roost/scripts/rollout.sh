# Brings the pods to the StatefulSet's new revision, and to the requested number.
#
# The manifest's partition is above every ordinal, so a pod that restarts by itself keeps the old
# revision. Only this script lets the new one through: first to the pods that are down, and then to
# one ready pod at a time.
#
# The manifest's `replicas` may be lower than the number of members, for example in a rollback. So
# before it is applied, a hook removes the label `roost-attached` from the pods above that number.
# They keep running, but the StatefulSet no longer sees them. The rollout attaches them again,
# having raised `replicas` if they are still members.
#
# NAME is the StatefulSet, SELECTOR selects its pods, and ID identifies this rollout.
set -eu

fail() { echo "error: $*"; exit 1; }
get() { kubectl get statefulset "$NAME" --output="jsonpath=$1"; }

# Runs a command until it succeeds, for up to $1 seconds.
retry() (
  end=$(($(date +%s) + $1))
  shift
  until "$@"; do
    [ "$(date +%s)" -lt "$end" ] || exit 1
    sleep 2
  done
)

# Sets a field of the spec, unless a newer rollout has taken over. The second patch gives up the
# field's ownership, which would make the next server-side apply fail.
try_set() {
  guard='{"op":"test","path":"/metadata/annotations/roost-rollout","value":"'$ID'"}'
  index=$(kubectl patch statefulset "$NAME" --field-manager=rollout --type=json \
    --patch='['"$guard"',{"op":"replace","path":"/spec/'"$1"'","value":'"$2"'}]' \
    --show-managed-fields --output='go-template={{range $i, $it := .metadata.managedFields}}
      {{- if eq $it.manager "rollout"}}{{$i}}{{end}}{{end}}') || return 1
  entry=/metadata/managedFields/$index
  [ -z "$index" ] || kubectl patch statefulset "$NAME" --type=json > /dev/null 2>&1 \
    --patch='[{"op":"test","path":"'"$entry"'/manager","value":"rollout"},
              {"op":"remove","path":"'"$entry"'"}]'
}
is_observed() { [ "$(get '{.status.observedGeneration}')" = "$(get '{.metadata.generation}')" ]; }
set_field() {
  retry 10 try_set "$@" || fail "cannot change the StatefulSet; a newer rollout may have started"
  retry 60 is_observed || fail "the StatefulSet controller is not responding"
}
set_partition() {
  set_field updateStrategy '{"type":"RollingUpdate","rollingUpdate":{"partition":'"$1"'}}'
}

# Prints the ordinals of the pods for which an awk condition holds, highest first.
pods() {
  columns='{.metadata.labels.apps\.kubernetes\.io/pod-index}'
  columns=$columns',{.metadata.labels.controller-revision-hash}'
  columns=$columns',{.status.conditions[?(@.type=="Ready")].status},{.metadata.deletionTimestamp}'
  columns=$columns',{.status.containerStatuses[?(@.name=="roost")].restartCount}'
  columns=$columns',{.metadata.labels.roost-known}{"\n"}'
  list=$(kubectl get pods --selector="$SELECTOR" --output="jsonpath={range .items[*]}$columns{end}")
  [ -n "$list" ] || return 1
  echo "$list" | awk -F , -v revision="$revision" '
    { ordinal = $1; is_new = $2 == revision; is_ready = $3 == "True" && !$4; restarts = $5 + 0 }
    { is_known = $6 }
    NF && ('"$1"') { print ordinal }' | sort -rn
}
any() { found=$(pods "$1") && [ -n "$found" ]; }
none() { found=$(pods "$1") && [ -z "$found" ]; }
label() { kubectl label pods --selector="$SELECTOR${2:-}" --overwrite "$1" > /dev/null; }

roost() { pod=$1; shift; kubectl exec "$NAME-$pod" --container=roost -- /roost "$@"; }

# A pod that went down during the rollout waits for the new revision to prove itself.
can_restart() {
  [ "$ALLOW_DOWNTIME" = true ] || roost "$1" node ok-to-stop "$NAME-$1" > /tmp/reason 2>&1 ||
    { any "is_new && is_ready" && any "ordinal == $1 && !is_ready"; }
}

scale_down() {
  keep=$(seq 0 $((REPLICAS - 1)) | sed "s/^/--keep=$NAME-/")
  pod=$(pods is_ready | tail -n 1)
  # shellcheck disable=SC2086
  if roost "${pod:-0}" probe scale "$NAME-peers:7600" $keep; then
    count=$REPLICAS
  else
    echo "warning: keeping $count pods instead of $REPLICAS"
  fi
}

# A partition would also expose all higher ordinals, so this suspends it for a few seconds.
replace_down_pod() {
  echo "replacing $NAME-$1, which is down"
  set_field updateStrategy '{"type":"OnDelete"}'
  kubectl delete pod "$NAME-$1" --grace-period=1 --wait=false --ignore-not-found > /dev/null
  retry 15 any "ordinal == $1 && is_new" || echo "warning: $NAME-$1 has not stopped"
  set_partition "$HOLD"
}

# Fails with the message $2. Unready pods for which $1 holds return to the previous revision.
abort() {
  for ordinal in $(pods "is_new && !is_ready && ($1)"); do
    kubectl logs "$NAME-$ordinal" --container=roost --tail=3 || true
    kubectl delete pod "$NAME-$ordinal" --wait=false > /dev/null
  done
  fail "$2"
}

restart_pod() {
  retry "$TIMEOUT" can_restart "$1" ||
    abort "restarts > 1" "the rollout is incomplete: $(head -n 1 /tmp/reason)"
  echo "restarting $NAME-$1"
  set_partition "$1"
  # The controller does not get this far if a pod with a higher ordinal is down.
  kubectl delete pods --wait=false > /dev/null \
    --selector="$SELECTOR,apps.kubernetes.io/pod-index=$1,controller-revision-hash!=$revision"
  retry "$TIMEOUT" any "ordinal == $1 && is_new && (is_ready || restarts > 2)" || true
  set_partition "$HOLD"
  any "ordinal == $1 && is_new && is_ready" ||
    abort "ordinal == $1" "$NAME-$1 did not become ready, and returns to the previous revision"
}

if [ "${IS_PREPARING:-}" ]; then
  revision=
  surplus=",apps.kubernetes.io/pod-index notin ($(seq -s , 0 $((REPLICAS - 1))))"
  retry 10 label roost-attached- "$surplus" || fail "cannot detach the surplus pods"
  retry 10 label roost-known=true || fail "cannot label the pods"
  ID=$(get '{.metadata.annotations.roost-rollout}') || exit 0
  # If `kubectl scale` has set the field, applying the manifest would be a conflict.
  set_field replicas "$REPLICAS"
  # Helm's `--wait` fails at once if a pod is crashing, so return such pods to the last revision
  # that was rolled out completely.
  for ordinal in $(pods "restarts && !is_ready"); do
    set_partition "$HOLD"
    kubectl delete pod "$NAME-$ordinal" --grace-period=1 --timeout=15s --ignore-not-found || true
  done
  exit 0
fi

is_current() { [ "$(get '{.metadata.annotations.roost-rollout}')" = "$ID" ] && is_observed; }
retry 60 is_current || fail "a newer rollout has started"
revision=$(get '{.status.updateRevision}')
count=$REPLICAS
retry 60 any 1 || fail "the pods have not been created; see their events"
highest=$(pods "ordinal >= $REPLICAS" | head -n 1)
if [ -n "$highest" ]; then
  count=$((highest + 1))
  scale_down
fi
set_field replicas "$count"
retry 10 label roost-attached=true || fail "cannot attach the pods"
retry 60 any "ordinal == $count - 1" || fail "the pods have not been created; see their events"

# Give pods that are just starting a chance, so that they do not count as down.
retry 30 none "!is_new && !is_ready" || true
is_excused=0
for ordinal in $(pods "ordinal < $count && !is_new && !is_ready"); do
  replace_down_pod "$ordinal"
  is_excused="$is_excused || ordinal == $ordinal"
done
# Pods that were down already, such as those of a dead host, do not fail the rollout.
for ordinal in $(pods "is_new && !is_ready && is_known"); do
  is_excused="$is_excused || ordinal == $ordinal"
done
is_required="ordinal < $count && !($is_excused)"
for ordinal in $(pods "$is_required && !is_new"); do
  restart_pod "$ordinal"
done
[ "$IS_RESTORING" = false ] || exit 0

is_done() {
  none "$is_required && !(is_new && is_ready)" && [ $((2 * $(pods is_ready | wc -l))) -gt "$count" ]
}
retry "$TIMEOUT" is_done || abort "restarts > 1" "not all pods have become ready"
retry 30 none "ordinal < $count && !is_ready" || true
for ordinal in $(pods "ordinal < $count && !is_ready"); do
  echo "warning: $NAME-$ordinal is still down"
done
set_partition 0
echo "the rollout is complete"
