"""Cloud instances, which are launched at most once per effect, rediscovered by their tags, and terminated.

The node controller manages instances only through the effects in `controllers/cloud/provider_requests.py`:

1. A reconcile records `launch_effect("aws", 1, request)` with key `run/1`, owned by the node. The same commit stores
   the join token's hash. The driver sends the launch request, and resends the same bytes until it gets a response.
2. `applied`: the instance is booting. `external_ref` is the node's `providerId`, such as `eu-central-1/i-0abc`.
3. `rejected`: no instance exists, and none will appear. `code` is a rejection code that determines the next step,
   usually a launch in another location. Launching again before this point could create a duplicate instance.
4. Deleting a node waits for an open `run/N` to finish. A launch that is cancelled, or whose node is being deleted,
   becomes `rejected` only when its instance can no longer appear.
5. A reconcile records `terminate_effect("aws", 1, node, provider_id)` with key `terminate/1`. `applied` means that the
   instance is terminating or already terminated. `rejected` with PROTECTED or INVALID means that it still exists.
6. While a node's agent is silent, or gone from an instance that is terminating, `check_effect` polls the instance.
   `applied` means that it has ended. Only then is it certain that its jobs are no longer running.

For the audit, `MachineDriver.list_all(region)` returns this fleet's instances. Read the stored records after listing,
and ignore instances younger than `SETTLE_SECONDS`. If the call raises CallFailed, the region's state is unknown. An
instance that terminated on its own has a `reason`, since a capacity error can follow a successful launch call.

`driver.py` contains the shared logic, and `cloud.py` the interface that `aws.py` and `oci.py` implement. Any other
cloud is a user's provider file, behind `file_cloud.py`. Its launches are never resent, and its listings may be
incomplete; `resources/kinds/cloud_traits.py` declares such differences.
"""
