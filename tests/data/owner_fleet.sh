# Sourced after release.sh. Starts the fleet of kept_spec_fleet.sh, and adds an owner, a pull request and a booking.

mkdir -p .rm/resource-managers
cp "$data/owner_kind.py.txt" .rm/resource-managers/kiosk.resource_manager.py
. "$data/kept_spec_fleet.sh"

# An owner of a secret, a bundle and two notes, which also reads a template, a list and another secret.
rmctl apply --wait -f - <<'YAML'
apiVersion: rmctl/v1
kind: kiosk
metadata: {name: intranet}
spec: {pages: [home, news]}
YAML

# The pull request's failed check passes in its rerun. It then waits for a second approval.
launch dev forge --listen 127.0.0.1:7071 &
mocks="$mocks $!"
printf 'not a real forge token' | rmctl secret set forge token
rmctl apply --wait -f - <<'YAML'
apiVersion: rmctl/v1
kind: repository
metadata: {name: site}
spec:
  url: http://127.0.0.1:7071/acme/site
  forge: github
  credential: {secret: forge}
  requireApprovals: 2
  requireChecks: [build, test]
  pollSeconds: 2
YAML
rmctl wait pr 'acme/site#12' --for='jsonpath={.status.checks.passed}=2'

# A member books one of two GPUs for tomorrow, and shares the booking.
echo '[{"id": "GPU-00000001-0000-0000-0000-000000000000", "class": "gpu"},
    {"id": "GPU-00000002-0000-0000-0000-000000000000", "class": "gpu"}]' >gpus.json
start_agent rig 127.0.0.15 --devices gpus.json
rmctl wait node/rig
rmctl patch pool/default --patch '{"spec": {"queue": {"memberReservations":
    {"maxDurationSeconds": 259200, "horizonSeconds": 1209600, "maxGpuHours": 100}}}}'
as_member reserve paper --gpus 1 --start "$(date -ud tomorrow +%FT%TZ)" --for 2d --share ben
rmctl wait job/disks/primary/rig --for=create
rmctl wait node-service/disks
