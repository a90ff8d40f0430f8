"""`hulse proxy` as a process."""

from hulse import Server


class Proxy(Server):
    """Its log is scanned as a server's is."""

    def command(self, **changed):
        ports = {"bindAddress": "127.0.0.1", "servicePort": self.port, "webServicePort": self.web_port}
        return self.command_line(["proxy"], ports | self.settings | changed)

    def start(self):
        assert "is ready" in super().start(wait=False).process.stdout.readline(), self.log_text()
        return self

    def metric(self, name):
        lines = self.get("/metrics", raw=True).splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(name + " "))
