"""The backend of a vendor, which signs device tokens with PyJWT."""

import time

import jwt
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519


class Signer:
    """One key of the issuer `name`. Its public half is in the file `public_path`."""

    def __init__(self, public_path, name, db, algorithm="ES256"):
        self.public_path, self.name, self.db, self.algorithm = public_path, name, db, algorithm
        if algorithm == "ES256":
            self.key = ec.generate_private_key(ec.SECP256R1())
        else:
            self.key = ed25519.Ed25519PrivateKey.generate()
        encoding = serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
        public_path.write_bytes(self.key.public_key().public_bytes(*encoding))

    def claims(self, device, **changes):
        """Returns valid claims with `changes`. None removes a claim."""
        now = int(time.time())
        claims = {"iss": self.name, "aud": self.db, "sub": device, "iat": now, "exp": now + 3600}
        return {name: value for name, value in (claims | changes).items() if value is not None}

    def sign(self, device, **changes):
        return jwt.encode(self.claims(device, **changes), self.key, self.algorithm)
