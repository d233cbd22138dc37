"""A certificate authority for tests, implemented with openssl."""

import ssl
import subprocess
from pathlib import Path

KEY = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]


class CertificateAuthority:
    """Keeps ca.pem in a directory, and NAME.pem and NAME.key for each certificate."""

    def __init__(self, directory, parent=None):
        self.directory = Path(directory)
        self.directory.mkdir(parents=True, exist_ok=True)
        self.ca, self.crl = self.directory / "ca.pem", self.directory / "crl.pem"
        issuer = ["-CA", parent.ca, "-CAkey", parent.directory / "ca.key"] if parent else []
        extensions = ["basicConstraints=critical,CA:TRUE", "keyUsage=keyCertSign,cRLSign"]
        self._make("ca", "/CN=intermediate" if parent else "/CN=tests", extensions, *issuer)

    def revoke(self, *certificates):
        """Adds certificates to the revocation list, and writes the list to `crl`."""
        if not self.crl.exists():
            settings = "[own]\ndatabase=index\ncrlnumber=number\ndefault_md=sha256\n"
            for name, text in {"ca.cnf": settings, "index": "", "number": "01\n"}.items():
                (self.directory / name).write_text(text)
        command = ["openssl", "ca", "-config", "ca.cnf", "-name", "own", "-cert", "ca.pem", "-keyfile", "ca.key"]
        for step in [*(["-revoke", one] for one in certificates), ["-gencrl", "-crldays", "7", "-out", self.crl]]:
            subprocess.run(command + step, cwd=self.directory, capture_output=True, check=True, timeout=20)

    def secure(self, server):
        """Makes a server of `http.server`, which must not be serving yet, use TLS with a certificate of this CA."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*self.sign("https", "localhost", f"IP:{server.server_address[0]}"))
        server.socket = context.wrap_socket(server.socket, server_side=True)

    def sign(self, name, common, *names, organization=None, days=30):
        """Issues a certificate for `names` (such as `DNS:localhost`). Returns the certificate and key paths."""
        subject = f"/CN={common}" + (f"/O={organization}" if organization else "")
        more = ["basicConstraints=CA:FALSE"]
        if names:
            more.append("subjectAltName=" + ",".join(names))
        return self._make(name, subject, more, "-CA", self.ca, "-CAkey", self.directory / "ca.key", days=days)

    def _make(self, name, subject, extensions, *more, days=30):
        certificate, key = self.directory / f"{name}.pem", self.directory / f"{name}.key"
        added = [word for extension in extensions for word in ("-addext", extension)]
        command = ["openssl", "req", "-x509", "-days", str(days), "-subj", subject, *KEY, *added, *more]
        command += ["-keyout", key, "-out", certificate]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=20)
        assert done.returncode == 0, done.stderr
        return certificate, key

    def context(self, certificate=None, key=None):
        """Returns an SSL context for Python clients that trusts this authority."""
        context = ssl.create_default_context(cafile=self.ca)
        if certificate:
            context.load_cert_chain(certificate, key)
        return context
