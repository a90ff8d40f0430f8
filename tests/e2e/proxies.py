"""`hulse proxy` as a process."""

import subprocess

from hulse import BINARY, Server


class Proxy(Server):
    """Its log is scanned as a server's is."""

    def start(self):
        command = [BINARY, "proxy", "--log-format", "json", *self.arguments]
        ports = {"bindAddress": "127.0.0.1", "servicePort": self.port, "webServicePort": self.web_port}
        for key, value in {**ports, **self.settings}.items():
            command += ["--set", f"{key}={value}"]
        with open(self.log_path, "ab") as log:
            self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, stdin=subprocess.DEVNULL, text=True)
        assert "is ready" in self.process.stdout.readline(), self.log_text()
        return self

    def metric(self, name):
        lines = self.get("/metrics", raw=True).splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(name + " "))
