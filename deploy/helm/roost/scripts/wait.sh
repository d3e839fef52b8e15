# Reports the result of the jobs in JOBS. They are deleted afterward, so that repeating the Helm
# command runs them again.
set -u

# Number of seconds after which a job that has not started counts as failed.
START_TIMEOUT=300

is_pending() {
  kubectl get pods --selector="job-name=$1" --output='jsonpath={.items[*].status.phase}' |
    grep -q Pending
}

wait_for() {
  start=$(date +%s)
  while sleep 2; do
    state=$(kubectl get job "$1" --ignore-not-found \
      --output='jsonpath=exists {.status.conditions[*].type}') || continue
    case $state in
      '') echo "error: job $1 was deleted"; return 1 ;;
      *Complete* | *Failed*) break ;;
    esac
    if [ $(($(date +%s) - start)) -gt $START_TIMEOUT ] && is_pending "$1"; then
      echo "error: job $1 cannot start; an image or a Secret may be missing. See its pod's events"
      return 1
    fi
  done
  kubectl logs --selector="job-name=$1" --all-containers --ignore-errors --tail=-1 2> /dev/null
  case $state in *Failed*) return 1 ;; esac
}

status=0
for job in $JOBS; do
  [ $status != 0 ] || wait_for "$job" || status=1
  kubectl delete job "$job" --ignore-not-found --wait=false > /dev/null
done
exit $status
