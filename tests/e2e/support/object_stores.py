"""S3 servers on the loopback interface, a client for them, and a proxy that makes them slow and unreliable."""

import contextlib
import hashlib
import hmac
import http.client
import json
import multiprocessing
import os
import random
import re
import socket
import subprocess
import threading
import time
import urllib.parse

from hulse import free_port, until

KEY, SECRET, REGION = "test-key", "test-secret-0123456789", "us-east-1"


class Bucket:
    """A bucket, with just enough of S3's protocol to look into it."""

    def __init__(self, port, name):
        self.port, self.name = port, name

    def settings(self, port=None):
        """The keys that make a server offload to this bucket, through the proxy at `port` if there is one."""
        return {
            "managedLedgerOffloadDriver": "aws-s3",
            "s3ManagedLedgerOffloadBucket": self.name,
            "s3ManagedLedgerOffloadRegion": REGION,
            "s3ManagedLedgerOffloadServiceEndpoint": f"http://127.0.0.1:{port or self.port}",
            "s3ManagedLedgerOffloadCredentialId": KEY,
            "s3ManagedLedgerOffloadCredentialSecret": SECRET,
        }

    def request(self, connection, method, name="", query="", body=None, headers=None):
        """Sends a signed request and returns the response. The query must be in its canonical form."""
        path, moment = (
            f"/{self.name}" + (f"/{urllib.parse.quote(name)}" if name else ""),
            time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()),
        )
        signed = {
            "host": f"127.0.0.1:{connection.port}",
            "x-amz-content-sha256": "UNSIGNED-PAYLOAD",
            "x-amz-date": moment,
        }
        lines = [
            method,
            path,
            query,
            *(f"{key}:{value}" for key, value in signed.items()),
            "",
            ";".join(signed),
            "UNSIGNED-PAYLOAD",
        ]
        scope, key = [moment[:8], REGION, "s3", "aws4_request"], f"AWS4{SECRET}".encode()
        text = "\n".join(
            ["AWS4-HMAC-SHA256", moment, "/".join(scope), hashlib.sha256("\n".join(lines).encode()).hexdigest()]
        )
        for part in [*scope, text]:
            key = hmac.digest(key, part.encode(), "sha256")
        signature = f"AWS4-HMAC-SHA256 Credential={KEY}/{'/'.join(scope)}, SignedHeaders={';'.join(signed)}, "
        signature += f"Signature={key.hex()}"
        connection.request(
            method,
            path + (f"?{query}" if query else ""),
            body,
            {**signed, **(headers or {}), "Authorization": signature},
        )
        return connection.getresponse()

    def call(self, *request, **options):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=120)) as connection:
            response = self.request(connection, *request, **options)
            body = response.read()
        if response.status >= 300:
            raise OSError(f"{request[:2]}: {response.status} {body[:300]!r}")
        return body

    def create(self):
        self.call("PUT")
        return self

    def names(self, part="-ledger-"):
        """The objects with this part in their names, which by default are those of ledgers."""
        names = []
        while True:
            marker = urllib.parse.quote(names[-1], safe="") if names else ""
            listing = self.call("GET", query=f"marker={marker}").decode()
            names += re.findall("<Key>(.*?)</Key>", listing)
            if "<IsTruncated>true" not in listing:
                return [name for name in names if part in name]

    def uploads(self):
        """The objects whose multipart uploads are neither completed nor aborted."""
        return re.findall("<Key>(.*?)</Key>", self.call("GET", query="uploads=").decode())

    def get(self, name):
        return self.call("GET", name)

    def put(self, name, body):
        self.call("PUT", name, body=bytes(body), headers={"Content-Type": "application/octet-stream"})


class Store:
    """A process that serves S3 at `port`."""

    def run(self, command, folder, variables=None):
        folder.mkdir(exist_ok=True)
        self.log = folder / "log"
        with open(self.log, "ab") as log:
            environment = {**os.environ, **(variables or {})}
            self.process = subprocess.Popen(
                command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        try:
            until(self.is_ready, 120, "the S3 server")
        except BaseException:
            self.stop()
            raise

    def is_ready(self):
        assert self.process.poll() is None, self.log.read_text()[-2000:]
        with contextlib.suppress(OSError, http.client.HTTPException):
            return self.bucket("ready")
        time.sleep(0.1)

    def bucket(self, name):
        return Bucket(self.port, name).create()

    def stop(self):
        self.process.kill()
        self.process.wait()


class Moto(Store):
    """An imitation of S3 and STS that keeps everything in memory, and accepts any credentials."""

    PYTHON = os.environ.get("HULSE_MOTO_PYTHON")

    def __init__(self, folder):
        self.port = free_port()
        variables = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_EC2_METADATA_DISABLED": "true"}
        self.run([self.PYTHON, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(self.port)], folder, variables)


class Seaweed(Store):
    """SeaweedFS: a real object store, which checks signatures."""

    def __init__(self, folder, program):
        self.port = free_port()
        folder.mkdir()
        identity = {
            "name": "test",
            "credentials": [{"accessKey": KEY, "secretKey": SECRET}],
            "actions": ["Admin", "Read", "Write", "List"],
        }
        (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
        options = [
            "-dir=.",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            "-master.telemetry=false",
            "-master.volumeSizeLimitMB=1024",
        ]
        options += [
            "-volume.max=200",
            "-volume.minFreeSpace=0",
            "-s3",
            "-s3.config=s3.json",
            f"-s3.port={self.port}",
            "-s3.port.iceberg=0",
        ]
        options += [f"-{part}.localSocket={folder}/{part}.sock" for part in ("filer", "s3")]
        options += [f"-{part}.port={free_port()}" for part in ("master", "volume", "filer")]
        options += [f"-{part}.port.grpc={free_port()}" for part in ("master", "volume", "filer", "s3")]
        self.run([program, "server", *options], folder, {"TMPDIR": str(folder)})


class Gate:
    """An HTTP proxy in a process of its own that delays requests and makes a share of them fail.

    A failing request is answered with 503, or its connection is closed, or its response is cut short after the store
    has carried it out. Requests that are signed with the key `wrong` get 403.
    """

    START = re.compile(rb"(GET|PUT|POST|DELETE|HEAD) /\S* HTTP/1\.1\r\n")

    def __init__(self, target):
        context = multiprocessing.get_context("spawn")
        self.target, self.port = target, free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.delay, self.failing = context.Value("d", 0.0, lock=False), context.Value("d", 0.0, lock=False)
        self.requests, self.failed = context.Value("l", 0), context.Value("l", 0)
        # While this is set, requests that complete a multipart upload get no answer.
        self.holds_completion = context.Value("b", 0, lock=False)
        self.last_key = context.Array("c", 64)
        listening = context.Event()
        process = context.Process(target=self.serve, args=(listening,), daemon=True)
        process.start()
        self.process = process
        assert listening.wait(60)

    def set(self, delay=0.0, failing=0.0):
        self.delay.value, self.failing.value = delay, failing

    def stop(self):
        self.process.kill()
        self.process.join()

    def serve(self, listening):
        listener = socket.create_server(("127.0.0.1", self.port), backlog=256)
        listening.set()
        while True:
            threading.Thread(target=self.carry_requests, args=(listener.accept()[0],), daemon=True).start()

    def carry_requests(self, near):
        cut = threading.Event()
        with contextlib.suppress(OSError), near, socket.create_connection(("127.0.0.1", self.target)) as far:
            for side in (near, far):
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            responses = threading.Thread(target=self.carry_responses, args=(far, near, cut), daemon=True)
            responses.start()
            try:
                while (data := near.recv(1 << 18)) and (not self.START.match(data) or self.admit(data, near, cut)):
                    far.sendall(data)
            finally:
                far.shutdown(socket.SHUT_RDWR)
                responses.join()

    def admit(self, head, near, cut):
        """Decides the fate of a request, and returns whether the store gets it."""
        key = re.search(rb"Credential=([^/]*)/", head)
        self.last_key.value = key[1][:63] if key else b""
        with self.requests.get_lock():
            self.requests.value += 1
        time.sleep(self.delay.value)
        if self.holds_completion.value and re.match(rb"POST \S*uploadId=", head):
            while near.recv(1 << 16):
                pass
            return False
        fate = "403" if key and key[1] == b"wrong" else None
        if random.random() < self.failing.value:
            fate = random.choice(["503", "close", "cut"])
            with self.failed.get_lock():
                self.failed.value += 1
        if fate == "cut":
            cut.set()
        elif fate in ("403", "503"):
            near.sendall(f"HTTP/1.1 {fate} Refused\r\nContent-Length: 0\r\nConnection: close\r\n\r\n".encode())
        return fate in (None, "cut")

    @staticmethod
    def carry_responses(far, near, cut):
        buffer = memoryview(bytearray(1 << 20))
        with contextlib.suppress(OSError):
            while size := far.recv_into(buffer):
                if cut.is_set():
                    near.sendall(buffer[: size // 2])
                    break
                near.sendall(buffer[:size])
        with contextlib.suppress(OSError):
            near.shutdown(socket.SHUT_RDWR)
