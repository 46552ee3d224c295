"""The cryptographic algorithms give known results.

Sources: McGrew and Viega, "The Galois/Counter Mode of Operation", test
case 14; RFC 4231, test case 1; RFC 6979, A.2.5; RFC 8032, 7.1, test 1. KBKDF is compared with the library's
implementation; the RSA-PSS signature was created with `openssl dgst`.
"""

from __future__ import annotations

import base64
import hmac

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa, utils
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.kbkdf import KBKDFHMAC, CounterLocation, Mode

from sixfold_functions.kms.crypto import ciphertext

MESSAGE = b"sixfold self-test"
RSA_PUBLIC = (
    "MIIBIjANBgkqhkiG9w0BAQEFAAOCAQ8AMIIBCgKCAQEAtNf6KHeimQjEeImyBm2U9bCxioUEI/1qgfljG82eV7qdilL2LFMWTCs2"
    "XYyrw9zWTS0g0l9TUg5l7lC2KlCzH1trLfP1IFWlEpztoWJMUmt6tajsyaJKAb4OioEIuH1tMVXezQZo5JqQJVygSZyDHeprdeeL"
    "JNmwDT+n6DWA8VG1w+tEQalgczCdHxEsp24eRuZ8HMfjFqYuvYj6w2aInJ1pxcHwmWyw0vjM+nmZge+2hBkxrKZv6dYD1IVx3jrB"
    "0e6imc6kILrNN5dq2SbTtVW+aalGOqLtFPfMiByD5KfN6KR6mQ0Ub4JVrHOIORji3xdKvGzT1lXvFEa17lfhOQIDAQAB"
)
RSA_SIGNATURE = (
    "H5cAhYwS744O/u80GmWiuCXq1eH2Z8zT4IzaL/bWh4wa9cLf4LkdU6julnUR0YSYsxkPp6cHtgY5w0m/kmSTvNoUzw8v16AzgZCy"
    "fmVJX7dxxg/VcdgRuhYVozMA3sp+igFMCChLB7A2tGIK2crdtaPMgqlzjZE7OrxAC9jjNGR3CWURRV72FbSf6YCXazNxEMIM2Otj"
    "yScf5EWACOSbcOheCOh2IMCFdT/hhV4U4YzNR70NNWT0wqXUAC4j3m3OmmipP+k+ZMe9b745Ark8P3lqWpusSnSIwe3Fv5rBBW/s"
    "TMTVsRW0Re0y8UdbPrOuTpqhnEDBGKGvpdPnDi6NEQ=="
)


def test_aes_gcm_gives_the_known_result() -> None:
    sealed = bytes.fromhex("cea7403d4d606b6e074ec5d3baf39d18d0d1c8a799996bf0265b98b5d48ab919")
    cipher = AESGCM(bytes(32))
    assert cipher.encrypt(bytes(12), bytes(16), None) == sealed
    assert cipher.decrypt(bytes(12), sealed, None) == bytes(16)


def test_hmac_sha256_gives_the_known_result() -> None:
    expected = "b0344c61d8db38535ca8afceaf0bf12b881dc200c9833da726e9376c2e32cff7"
    assert hmac.digest(b"\x0b" * 20, b"Hi There", "sha256").hex() == expected


def test_kbkdf_gives_the_known_result() -> None:
    """Tests that our key derivation (NIST SP 800-108) gives the same bytes as the library `cryptography`."""
    length = 48
    label = b"label"
    context = bytes(range(16))
    expected = KBKDFHMAC(
        hashes.SHA256(), Mode.CounterMode, length, 4, 4, CounterLocation.BeforeFixed, label, context, None
    ).derive(bytes(32))
    actual = ciphertext.kbkdf(bytes(32), label + b"\0" + context + (8 * length).to_bytes(4, "big"), length)
    assert actual == expected


def test_ecdsa_gives_the_known_result() -> None:
    """Tests ECDSA on P-256 with SHA-256: verifies a known signature and a new one."""
    private = ec.derive_private_key(0xC9AFA9D845BA75166B5C215767B1D6934E50C3DB36E89B127B8A622B120F6721, ec.SECP256R1())
    known_signature = utils.encode_dss_signature(
        0xEFD48B2AACB6A8FD1140DD9CD45E81D69D2C877B56AAF991C34D0EA84EAF3716,
        0xF7CB1C942D657C41D436C7A1B6E29F65F3E900DBB9AFF4064DC4AB2F843ACDA8,
    )
    scheme = ec.ECDSA(hashes.SHA256())
    private.public_key().verify(known_signature, b"sample", scheme)
    private.public_key().verify(private.sign(MESSAGE, scheme), MESSAGE, scheme)


def test_ed25519_gives_the_known_result() -> None:
    """Tests Ed25519, whose signatures are deterministic."""
    private = ed25519.Ed25519PrivateKey.from_private_bytes(
        bytes.fromhex("9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60")
    )
    known_signature = (
        "e5564300c360ac729086e2cc806e828a84877f1eb8e5d974d873e065224901555fb8821590a33bacc61e39701cf9b46bd25bf5f0595bbe24"
        "655141438e7a100b"
    )
    private.public_key().verify(bytes.fromhex(known_signature), b"")
    assert private.sign(b"").hex() == known_signature


def test_rsa_pss_gives_the_known_result() -> None:
    """Tests RSA-PSS with SHA-256 and a 32-byte salt: verifies a signature by OpenSSL."""
    public = serialization.load_der_public_key(base64.b64decode(RSA_PUBLIC))
    assert isinstance(public, rsa.RSAPublicKey)
    scheme = padding.PSS(padding.MGF1(hashes.SHA256()), 32)
    public.verify(base64.b64decode(RSA_SIGNATURE), MESSAGE, scheme, hashes.SHA256())
