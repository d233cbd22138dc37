"""The client side of SCRAM (RFC 5802), without channel binding."""

import hashlib
import hmac
import secrets
from base64 import b64decode, b64encode


class Scram:
    """One exchange: send `first`, then `final(challenge)`, then check `verify_server(last)`."""

    def __init__(self, mechanism, user, password):
        self.hash = {"SCRAM-SHA-256": "sha256", "SCRAM-SHA-512": "sha512"}[mechanism]
        self.password = password.encode()
        self.bare = f"n={user},r={secrets.token_hex(12)}"
        self.first = f"n,,{self.bare}".encode()

    def _hmac(self, key, text):
        return hmac.digest(key, text, self.hash)

    def final(self, challenge):
        fields = dict(field.split("=", 1) for field in challenge.decode().split(","))
        salt, rounds = b64decode(fields["s"]), int(fields["i"])
        salted = hashlib.pbkdf2_hmac(self.hash, self.password, salt, rounds)
        without_proof = f"c=biws,r={fields['r']}"
        text = f"{self.bare},{challenge.decode()},{without_proof}".encode()
        key = self._hmac(salted, b"Client Key")
        signature = self._hmac(hashlib.new(self.hash, key).digest(), text)
        self.server = self._hmac(self._hmac(salted, b"Server Key"), text)
        proof = bytes(one ^ other for one, other in zip(key, signature))
        return f"{without_proof},p={b64encode(proof).decode()}".encode()

    def verify_server(self, last):
        return last == b"v=" + b64encode(self.server)
