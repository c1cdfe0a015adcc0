"""Packs and unpacks a volume with GNU tar."""

from __future__ import annotations

from rmctl.agent.volumes.helper import Helper, Write

OPTIONS = "--numeric-owner --acls --xattrs --xattrs-include='user.*' --xattrs-include='*.capability'"
UNPACK = f"""
unpack() {{
    top=$(realpath -m "/data/volume/${{1:-.}}")
    mkdir -p "$top"
    chmod 0 "$top"
    last=$(tar --extract --block-number --directory="$top" {OPTIONS})
    if [[ $last != *'Block of NULs'* ]]; then echo 'it is cut short: its end marker is missing' >&2; exit 2; fi
    if [[ $last = 'block 0:'* ]]; then echo 'it is empty' >&2; exit 2; fi
    cat >/dev/null
    if [[ $(stat -c %a "$top") = 0 ]]; then
        shopt -s dotglob nullglob
        chmod 755 "$top"
        for entry in "$top"/*; do
            [[ -L $entry ]] && continue
            chown --reference="$entry" "$top"
            if [[ -d $entry ]]; then chmod --reference="$entry" "$top"; break; fi
        done
    fi
    parent=$top
    while [[ $parent = /data/volume/* ]]; do
        parent=${{parent%/*}}
        chown --reference="$top" "$parent"
        chmod 755 "$parent"
    done
    sync -f /data/volume
}}
"""
"""Defines `unpack [DIRECTORY]`, which reads an archive from its input into the volume or one of its directories.

tar exits 0 if an archive is cut between two files, but it can report the end marker. If the archive has no entry for
the top directory, as with pg_basebackup, that directory gets the owner and mode of its first subdirectory.
"""


async def pack(helper: Helper, output: Write, *, live: bool = False) -> None:
    """tar exits 1 if a file changes while it is read, which is expected of a `live` volume."""
    script = f"tar --create --sparse --blocking-factor=128 --directory=/data/volume {OPTIONS} . >/io/out"
    await helper.run("export the volume", f"{script} || [[ $? = 1 ]]" if live else script, output=output)
