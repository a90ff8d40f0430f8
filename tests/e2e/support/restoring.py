"""Backs up the metadata of a cluster, destroys its store, and restores it."""

import contextlib
import shutil
import subprocess

import cluster
from hulse import BINARY


def metadata(*arguments, code=0):
    done = subprocess.run([BINARY, "metadata", *map(str, arguments)], capture_output=True, text=True, timeout=300)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def lose_store(running, new_store):
    """Kills every process, and gives the cluster an empty store."""
    running.kill()
    shutil.rmtree(running.folder / "store")
    running.server = new_store(running.folder / "store")
    running.store = running.server.store
    for bookie in running.bookies:
        bookie.settings["metadataServiceUri"] = f"metadata-store:{running.store}"


@contextlib.contextmanager
def without_metadata(bookies):
    with contextlib.ExitStack() as cleanup:
        for bookie in bookies:
            bookie.announce("set by the operator")
            command = [*bookie.command(), "--without-metadata"]
            bookie.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=bookie.log)
            cleanup.callback(bookie.stop)
            assert b"is ready" in bookie.process.stdout.readline(), bookie.log_text()
        yield


class BackedUpCluster:
    """One bookie, and one broker with `settings`. Their metadata is restored from the file `backup` to a new etcd."""

    def __init__(self, running, backup, settings):
        self.running, self.backup, self.settings = running, backup, settings
        self.broker = running.broker(**settings)

    def back_up(self):
        metadata("backup", "--set", f"metadataStoreUrl={self.running.store}", self.backup)

    def plan(self, *options):
        return metadata("restore", "--set", f"metadataStoreUrl={self.running.store}", self.backup, *options)

    def restore(self, *options, **settings):
        lose_store(self.running, cluster.etcd)
        with without_metadata(self.running.bookies):
            plan = self.plan("--yes", *options)
        self.running.bookies[0].start()
        self.broker = self.running.broker(**self.settings | settings)
        return plan
