"""Builds container images with buildah in a private store. Nothing is pulled from a container registry.

The base system comes from debootstrap and its Python from conda-forge. They stand in for Python's image. The store
keeps them and the `Dockerfile`'s packages between runs.
"""

import contextlib
import os
import pathlib
import re
import shutil
import ssl
import subprocess
from collections.abc import Iterator

from docker_stand_in import output
from harness import ROOT

PYTHON = "3.14"
BASE = f"docker.io/library/python:{PYTHON}-slim-bookworm"
# The `Dockerfile`'s stage with Python and without Hulse.
SYSTEM = "localhost/system:latest"


def use_store(folder: pathlib.Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    settings = f'[storage]\ndriver = "overlay"\ngraphroot = "{folder}/layers"\nrunroot = "{folder}/run"\n'
    (folder / "storage.conf").write_text(settings)
    os.environ |= {"CONTAINERS_STORAGE_CONF": str(folder / "storage.conf"), "BUILDAH_ISOLATION": "chroot"}


def names() -> list[str]:
    return output("buildah", "images", "--format={{.Name}}:{{.Tag}}").split()


def clean_store() -> None:
    """Removes everything that depends on a build of Hulse."""
    output("buildah", "rm", "--all")
    for name in set(names()) - {BASE, SYSTEM, "<none>:<none>"}:
        output("buildah", "rmi", name)
    output("buildah", "rmi", "--prune")


@contextlib.contextmanager
def changing(image: str, result: str) -> Iterator[tuple[str, pathlib.Path]]:
    """Yields a container of `image` and its root directory, and then saves it as the image `result`."""
    container = output("buildah", "from", "--pull-never", image)
    yield container, pathlib.Path(output("buildah", "mount", container))
    output("buildah", "commit", "--quiet", "--rm", container, result)


def add_libraries(program: object, root: pathlib.Path) -> None:
    """Copies the libraries of a dynamically linked program from this machine."""
    listed = subprocess.run(["ldd", str(program)], capture_output=True, text=True).stdout
    libraries = dict(re.findall(r"(\S+) => (/\S+)", listed))
    for name, library in libraries.items():
        # Without this machine's cache, the loader searches only its default directories, such as the C library's.
        directory = os.path.dirname(libraries["libc.so.6"])
        output("install", "-D", library, f"{root}{directory}/{os.path.basename(name)}")
    for loader in re.findall(r"^\s*(/\S+)", listed, re.MULTILINE):
        output("install", "-D", loader, f"{root}{loader}")


def build_base() -> None:
    if BASE not in names():
        with changing("scratch", BASE) as (container, root):
            output("debootstrap", "--variant=minbase", "bookworm", root)
            for package in root.glob("var/cache/apt/archives/*.deb"):
                package.unlink()
            # In /usr/local, conda-forge's libraries would replace Debian's for all programs.
            create = ["micromamba", "create", "--yes", "--quiet", "--always-copy", "--channel=conda-forge"]
            output(*create, f"--prefix={root}/opt/python", "--relocate-prefix=/opt/python", f"python={PYTHON}", "pip")
            for program in ("python3", "pip"):
                (root / "usr/local/bin" / program).symlink_to(f"/opt/python/bin/{program}")
            output("buildah", "config", "--env=PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", container)


def build_dockerfile(binaries: pathlib.Path, name: str, folder: pathlib.Path) -> None:
    build_base()
    # During the build, pip trusts what this machine trusts, which may include a mirror.
    (folder / "pip.conf").write_text("[global]\ncert = /run/trusted.pem\n")
    trusted = shutil.copy(str(ssl.get_default_verify_paths().cafile), folder)
    build = ["buildah", "build", "--pull-never", "--layers", f"--build-context=binaries={binaries}"]
    build += [f"--volume={folder}/pip.conf:/etc/pip.conf:ro", f"--volume={trusted}:/run/trusted.pem:ro"]
    output(*build, "--target=system", f"--tag={SYSTEM}", ROOT)
    output(*build, f"--tag={name}", ROOT)


def load_minimal(archive: pathlib.Path, name: str) -> None:
    """Loads the image as `docker load` does. A binary that is not statically linked gets its libraries."""
    with changing(output("buildah", "pull", "--quiet", f"docker-archive:{archive}"), name) as (_, root):
        add_libraries(root / "bin/hulse", root)


def build_etcd() -> None:
    """Puts the etcd of this machine in place of the image that the compose files name."""
    (name,) = re.findall(r"image: (\S*etcd\S*)", (ROOT / "packaging/cluster/metadata.yaml").read_text())
    with changing("scratch", name) as (container, root):
        for program in ("etcd", "etcdctl"):
            output("install", "-D", shutil.which(program), root / "bin" / program)
            add_libraries(root / "bin" / program, root)
        output("buildah", "config", "--env=PATH=/bin", container)
