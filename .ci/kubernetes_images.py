"""Writes images of single programs, in an archive as `docker save` makes them.

Usage: kubernetes_images.py BASE.tar OUT.tar IMAGE[,IMAGE...]=PROGRAM...     BASE.tar: an archive with one image, on which all of them are

The program is in the image's root, under its name, and is what runs. Without one: nothing does, for ever, as in a pod's first container.
A directory in its place is copied to the image's root, and its file `entrypoint` runs, or else a shell.
"""

import hashlib
import io
import json
import pathlib
import sys
import tarfile


def add(archive, name, content, mode=0o644):
    entry = tarfile.TarInfo(name)
    entry.size = len(content)
    entry.mode = mode
    archive.addfile(entry, io.BytesIO(content))


def layer(program):
    """A layer with the program, or with the content of a directory."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        if program.is_dir():
            archive.add(program, ".")
        else:
            add(archive, program.name, program.read_bytes(), 0o755)
    return buffer.getvalue()


def main():
    base, out, *images = sys.argv[1:]
    manifest = []
    with tarfile.open(base) as source, tarfile.open(out, "w") as archive:
        below = json.load(source.extractfile("manifest.json"))[0]
        config = json.load(source.extractfile(below["Config"]))
        for name in below["Layers"]:
            # Some are links to others of the same content.
            add(archive, name, source.extractfile(name).read())
        for image in images:
            tag, _, path = image.partition("=")
            layers, digests, command = list(below["Layers"]), list(config["rootfs"]["diff_ids"]), ["/bin/sleep", "infinity"]
            if path:
                program = pathlib.Path(path)
                content = layer(program)
                digest = hashlib.sha256(content).hexdigest()
                add(archive, f"{digest}.tar", content)
                layers.append(f"{digest}.tar")
                digests.append(f"sha256:{digest}")
                command = None if program.is_dir() else [f"/{program.name}"]
                command = ["/entrypoint"] if (program / "entrypoint").exists() else command
            own = {
                "architecture": config["architecture"],
                "os": config["os"],
                "config": {"Entrypoint": command} if command else {"Cmd": ["sh"]},
                "rootfs": {"type": "layers", "diff_ids": digests},
            }
            text = json.dumps(own).encode()
            name = f"{hashlib.sha256(text).hexdigest()}.json"
            add(archive, name, text)
            manifest.append({"Config": name, "RepoTags": tag.split(","), "Layers": layers})
        add(archive, "manifest.json", json.dumps(manifest).encode())


main()
