"""Certificates as an operator makes them, with the `openssl` that he has."""

import subprocess


class Authority:
    """One that signs for a test. Its files lie in `folder`, each named after whom it is for."""

    def __init__(self, folder, name="authority"):
        self.folder, self.name = folder, name
        folder.mkdir(exist_ok=True)
        openssl("req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2",
                "-subj", f"/CN={name}", "-addext", "keyUsage=critical,keyCertSign",
                "-keyout", self.key(name), "-out", self.certificate(name))

    def sign(self, name, hosts="DNS:localhost,IP:127.0.0.1", days=2, rsa=False):
        """A key and a certificate for somebody."""
        kind = ["rsa:2048"] if rsa else ["ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"]
        request, extensions = self.folder / f"{name}.csr", self.folder / f"{name}.ext"
        extensions.write_text(f"subjectAltName={hosts}\n")
        openssl("req", "-new", "-newkey", *kind, "-nodes", "-subj", f"/CN={name}", "-keyout", self.key(name), "-out", request)
        openssl("x509", "-req", "-in", request, "-CA", self.certificate(self.name), "-CAkey", self.key(self.name),
                "-CAcreateserial", "-days", str(days), "-extfile", extensions, "-out", self.certificate(name))
        return self.certificate(name), self.key(name)

    def certificate(self, name):
        return str(self.folder / f"{name}.cert.pem")

    def key(self, name):
        return str(self.folder / f"{name}.key.pem")


def openssl(*arguments):
    subprocess.run(["openssl", *map(str, arguments)], check=True, capture_output=True)
