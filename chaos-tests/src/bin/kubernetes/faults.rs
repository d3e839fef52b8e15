//! Shell scripts that inject faults into the Kubernetes cluster.

/// Prepended to every fault script: `k` runs kubectl in the test namespace, and `POD` is the target
/// pod.
pub(crate) const PROLOGUE: &str = r#"
set -e
k() { kubectl --namespace roost-test "$@"; }
upgrade() { helm --namespace roost-test upgrade roost roost-*.tgz --values values.yaml --wait "$@"; }
POD=$(k get pods --selector=app.kubernetes.io/component=node --output=name | tail -n 1)
HOST=$(k get "$POD" --output='jsonpath={.spec.nodeName}')
export HOST
"#;
pub(crate) const KILL_POD: &str = r#"k delete "$POD" --grace-period=0 --force"#;
/// Attempts changes that the chart must refuse without touching the StatefulSet.
/// Revision 1 has three pods, and revision 4 is the deployed one.
pub(crate) const UNSAFE_CHANGES: &str = r#"
generation() { k get statefulset roost --output='jsonpath={.metadata.generation}'; }
is_refused() {
  reason=$1; shift
  k delete job roost-preflight --ignore-not-found --cascade=foreground
  if "$@" > refusal.log 2>&1; then echo "not refused: $*" >&2; return 1; fi
  k logs job/roost-preflight --all-containers 2>&1 | tee -a refusal.log | grep "$reason" || { cat refusal.log >&2; return 1; }
}
before=$(generation)
is_refused 'roost-3, roost-4' upgrade --set replicas=3
is_refused 'roost-3, roost-4' helm --namespace roost-test rollback roost 1 --wait
helm --namespace roost-test rollback roost 4 --wait
is_refused mistyped upgrade --set config.raft.mistyped=1
is_refused image upgrade --set image.tag=mistyped --timeout=30s
hosts=$(kubectl get nodes --output='jsonpath={.items[*].metadata.name}')
trap "kubectl uncordon $hosts" EXIT
kubectl cordon $hosts
k delete pod roost-1
is_refused 'roost-1 is not ready' upgrade --set 'tolerations[0].operator=Exists'
test "$(generation)" = "$before"
"#;
/// Stops all pods in the zone that has the most, and checks that every shard has a leader without
/// them.
pub(crate) const LOSE_ZONE: &str = r#"
zone=$(for host in $(k get pods --selector=app.kubernetes.io/component=node --output='jsonpath={.items[*].spec.nodeName}'); do
  kubectl get node "$host" --output='jsonpath={.metadata.labels.topology\.kubernetes\.io/zone}{"\n"}'
done | sort | uniq -c | sort -n | awk 'END { print $2 }')
hosts=$(kubectl get nodes --selector="topology.kubernetes.io/zone=$zone" --output='jsonpath={.items[*].metadata.name}')
trap "kubectl uncordon $hosts" EXIT
kubectl cordon $hosts
for host in $hosts; do
  k delete pods --selector=app.kubernetes.io/name=roost --field-selector="spec.nodeName=$host" --grace-period=0 --force
done
sleep 35
running=$(k get pods --selector=app.kubernetes.io/component=node --field-selector=status.phase=Running --output=name)
test "$(echo "$running" | wc -l)" -lt 5
k exec "$(echo "$running" | head -n 1)" -- /roost account list
"#;
/// Deletes a volume, after lowering the delay before the new volume replaces the old one from 10
/// minutes to 5 s.
pub(crate) const LOSE_VOLUME: &str = r#"
upgrade --set config.cluster.replace_after_ms=5000
k delete persistentvolumeclaim data-roost-1 --wait=false
k delete pod roost-1 --grace-period=1
k rollout status statefulset roost
"#;
pub(crate) const KILL_HOST: &str = r#"
sh -c "$KILL_HOST"
kubectl wait node "$HOST" --for=condition=Ready=Unknown --timeout=180s
k delete "$POD" --grace-period=0 --force
"#;
