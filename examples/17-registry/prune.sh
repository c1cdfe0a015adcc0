#!/bin/sh
# Removes the registry's old images. Run it with a token for all projects, and not during a push.
#
# It keeps every image that a job or a retained generation names, or that has a tag. The tag that `apply --build` gives
# to a single build counts only for a day. It skips a repository of which no image is named, because its bundle may have
# been deleted, and `rmctl undo` can bring that back. A deleted bundle's images are not kept if another project's bundle
# shares their repository: give each project its own `--registry HOST/PATH`.
set -eu

specs=$(rmctl get jobs -A -o json)
for kind in bundle template; do
    owners=$(rmctl get "$kind" -A -o 'jsonpath={range .items[*]}{.metadata.namespace}/{.metadata.name} {end}')
    for owner in $owners; do
        specs=$specs$(rmctl history -n "${owner%/*}" "$kind/${owner#*/}" -o json)
    done
done
services=$(rmctl get node-services -o name)
for service in $services; do
    specs=$specs$(rmctl history "$service" -o json)
done

printf '%s\n' "$specs" | grep -oE '[0-9a-f]{64}' | sort -u | rmctl exec -i registry/registry -- sh -euc '
named=$(cat)
[ -n "$named" ] || exit 0
cd /var/lib/registry/docker/registry/v2
for manifests in $(find repositories -name _manifests); do
    kept=$(ls $manifests/revisions/sha256 | grep -F "$named") || continue
    for link in $(find $manifests -path "*/current/link" -mmin +1440); do
        tag=${link%/current/link}
        echo "${tag##*/}" | grep -qE "^rmctl-[0-9]{8}-[0-9]{6}-[0-9a-f]{8}$" || continue
        grep -qF "$named" $link || rm -rf $tag
    done
    kept="$kept $(find $manifests -path "*/current/link" -exec cut -d: -f2 {} ";")"
    for digest in $kept; do    # an index names the manifests of its platforms
        kept="$kept $(cat blobs/sha256/*/$digest/data)"
    done
    for digest in $(ls $manifests/revisions/sha256); do
        case $kept in *$digest*) continue ;; esac
        rm -rf $manifests/revisions/sha256/$digest $manifests/tags/*/index/sha256/$digest
        echo "removed ${manifests%/*}@sha256:$digest"
    done
done
registry garbage-collect /rmctl/config.yml >/dev/null
'
