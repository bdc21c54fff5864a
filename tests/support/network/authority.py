"""An authority of the tests' own, for servers and clients that speak TLS."""

import datetime
import inspect

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec


class Authority:
    """Signs certificates into a folder."""

    def __init__(self, folder, name="authority"):
        self._folder, self._name = folder, x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
        self._key = ec.generate_private_key(ec.SECP256R1())
        uses = dict.fromkeys(inspect.signature(x509.KeyUsage).parameters, False) | {"key_cert_sign": True}
        extensions = x509.BasicConstraints(ca=True, path_length=0), x509.KeyUsage(**uses)
        self.file = self._write(name, self._sign(self._name, self._key, *extensions))

    def _sign(self, name, key, *extensions):
        """Python verifies certificates strictly, and so needs all of these extensions."""
        now = datetime.datetime.now(datetime.UTC)
        day = datetime.timedelta(days=1)
        made = x509.CertificateBuilder(
            self._name, name, key.public_key(), x509.random_serial_number(), now - day, now + day
        )
        identifier = x509.SubjectKeyIdentifier.from_public_key(self._key.public_key())
        for extension in extensions:
            made = made.add_extension(extension, critical=not isinstance(extension, x509.SubjectAlternativeName))
        made = made.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        return made.add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier), critical=False
        ).sign(self._key, hashes.SHA256())

    def _write(self, name, *things):
        file = self._folder / f"{name}.pem"
        file.write_bytes(b"".join(thing.public_bytes(serialization.Encoding.PEM) for thing in things))
        return str(file)

    def certify(self, name, *hosts):
        """Paths of a certificate and its key."""
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
        secret = self._folder / f"{name}-key.pem"
        encoding = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        secret.write_bytes(key.private_bytes(*encoding))
        return self._write(name, self._sign(subject, key, x509.SubjectAlternativeName(hosts))), str(secret)
