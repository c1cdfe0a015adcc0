"""Packs and unpacks a volume with GNU tar."""

from __future__ import annotations

from rmctl.agent.volumes.helper import Helper, Write

OPTIONS = "--directory=/data/volume --numeric-owner --xattrs --xattrs-include='user.*' --xattrs-include='*.capability'"
UNPACK = f"""
unpack() {{
    chmod 0 /data/volume
    last=$(tar --extract --block-number {OPTIONS})
    if [[ $last != *'Block of NULs'* ]]; then echo 'it is cut short: its end marker is missing' >&2; exit 2; fi
    if [[ $last = 'block 0:'* ]]; then echo 'it is empty' >&2; exit 2; fi
    cat >/dev/null
    if [[ $(stat -c %a /data/volume) = 0 ]]; then
        shopt -s dotglob nullglob
        chmod 755 /data/volume
        for entry in /data/volume/*; do
            [[ -L $entry ]] && continue
            chown --reference="$entry" /data/volume
            if [[ -d $entry ]]; then chmod --reference="$entry" /data/volume; break; fi
        done
    fi
    sync -f /data/volume
}}
"""
"""Defines `unpack`, which reads an archive from its input.

tar exits 0 if an archive is cut between two files, but it can report the end marker. If the archive has no entry for
the top directory, as with pg_basebackup, that directory gets the owner and mode of its first subdirectory.
"""


async def pack(helper: Helper, output: Write, *, live: bool = False) -> None:
    """tar exits 1 if a file changes while it is read, which is expected of a `live` volume."""
    script = f"tar --create --sparse --blocking-factor=128 {OPTIONS} . >/io/out"
    await helper.run("export the volume", f"{script} || [[ $? = 1 ]]" if live else script, output=output)
