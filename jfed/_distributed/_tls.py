"""TLS for the connections of `_transport`, by Python's `ssl`: with certificates, or with a pre-shared key."""

import hashlib
import os
import ssl
import threading
from collections.abc import Callable
from typing import Any, NoReturn

from jfed._storage import _files

File = str | os.PathLike

_CHUNK = 2**18  # bytes that are encrypted or read at once


def of_key(authkey: bytes, *, is_server: bool) -> ssl.SSLContext:
    """The context of a side that shows no certificate, and accepts only another side that has the same key."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    key = hashlib.sha256(authkey).digest()  # OpenSSL limits its length
    if is_server:
        context.num_tickets = 0
        context.set_psk_server_callback(lambda identity: key)
    else:
        # A server may ignore the key and show a certificate. So one is still required, and none is trusted.
        context.check_hostname = False
        context.set_psk_client_callback(lambda hint: ("jfed", key))
    return context


def of_server(where: str, tls: tuple[File, File] | ssl.SSLContext) -> ssl.SSLContext:
    """The context of a server, from the PEM files `(certificate, private key)`."""
    if isinstance(tls, ssl.SSLContext) and tls.protocol != ssl.PROTOCOL_TLS_CLIENT:
        return tls
    if not isinstance(tls, tuple | list) or len(tls) != 2:
        raise ValueError(
            f"{where}(tls={tls!r}): a server needs its certificate and private key. Either give two PEM files as a "
            "pair (certificate, key), or give a server-side ssl.SSLContext."
        )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    return with_certificate(context, where, "tls", tls)


def with_certificate(context: ssl.SSLContext, where: str, option: str, files: tuple[File, File]) -> ssl.SSLContext:
    """Lets a context show a certificate, and returns it.

    Args:
      context: of a server or a member.
      where: the function that was called.
      option: its argument that has the files.
      files: `(certificate, private key)`, in PEM.

    Returns:
      The same context.
    """
    if not isinstance(files, tuple | list) or len(files) != 2:
        raise ValueError(
            f"{where}({option}={files!r}): it needs a certificate and its private key, so give two PEM files as a pair "
            "(certificate, key)."
        )
    certificate, key = map(_files.located, files)

    def refuse_password() -> NoReturn:  # OpenSSL would ask for it at a terminal, which a job does not have
        raise ValueError(
            f"{where}({option}=({certificate}, {key})): the key has a password, which jfed cannot ask for. Load both "
            "files into an ssl.SSLContext with load_cert_chain(certificate, key, password), and give that context as "
            "tls=."
        )

    try:
        context.load_cert_chain(certificate, key, refuse_password)
    except OSError as error:
        raise ValueError(
            f"{where}({option}=({certificate}, {key})): these files cannot be loaded ({error}). Give the PEM files of "
            "a certificate and of its own private key."
        ) from None
    return context


def demanding_certificates(context: ssl.SSLContext, where: str, authority: File) -> ssl.SSLContext:
    """Lets a server's context admit only members whose certificates are signed by one in a PEM file."""
    try:
        context.load_verify_locations(_files.located(authority))
    except (OSError, TypeError) as error:
        raise ValueError(
            f"{where}(authority={authority}): this file cannot be loaded ({error}). Give the PEM file of the "
            "certificate authority that signed the nodes' certificates."
        ) from None
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def of_member(where: str, tls: File | ssl.SSLContext) -> ssl.SSLContext:
    """The context of a member, which trusts only the certificates in a PEM file, and checks the server's name."""
    if isinstance(tls, ssl.SSLContext):
        if not tls.check_hostname:  # which `ssl` allows only together with a check of the certificate
            raise ValueError(
                f"{where}(tls=...): this SSLContext does not check the server's certificate and host name, so anyone "
                "could pose as the server. Make the context with ssl.create_default_context()."
            )
        return tls
    cure = "Give the PEM file of the server's certificate, or of the authority that signed it"
    if not isinstance(tls, File):
        raise ValueError(f"{where}(tls={tls!r}): it must be a path or an ssl.SSLContext. {cure}.")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the file may hold any certificate of the server's chain
    try:
        context.load_verify_locations(_files.located(tls))
    except OSError as error:
        raise ValueError(f"{where}(tls={tls}): this file cannot be loaded ({error}). {cure}.") from None
    return context


class Session:
    """Encrypts a stream of bytes. One thread may write while another reads, which an `ssl.SSLSocket` does not allow."""

    def __init__(
        self, context: ssl.SSLContext, host: str | None, read: Callable[[int], bytes], write: Callable[[bytes], None]
    ):
        """Does the handshake.

        Args:
          context: has the certificates.
          host: the name that the server's certificate must have; None at the server.
          read: returns at least one and at most so many bytes of the stream.
          write: sends bytes.
        """
        self._read, self._write, self._lock = read, write, threading.Lock()
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=host is None, server_hostname=host)
        while not self._has_shaken_hands():
            self._incoming.write(read(_CHUNK))

    def _has_shaken_hands(self) -> bool:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        finally:
            self._write(self._outgoing.read())  # after a failure, this tells the other side why
        return True

    def certified_name(self) -> str | None:
        """The one common name in the other side's verified certificate, if there is any."""
        subject: Any = (self._tls.getpeercert() or {}).get("subject", ())
        names = [value for part in subject for field, value in part if field == "commonName"]
        return names[0] if len(names) == 1 else None

    def is_pinned(self) -> bool:
        """Whether the other side's certificate is itself trusted, and not only signed by one that is."""
        return len(self._tls.get_verified_chain()) == 1

    def has_bytes(self) -> bool:
        """Whether bytes have left the stream that `read` has not returned yet."""
        with self._lock:
            return bool(self._tls.pending() or self._incoming.pending)

    def read(self, most: int) -> bytes:
        """Waits for at least one decrypted byte."""
        while True:
            try:
                with self._lock:
                    data = self._tls.read(min(most, _CHUNK))
            except ssl.SSLWantReadError:
                encrypted = self._read(_CHUNK)
                with self._lock:
                    self._incoming.write(encrypted)
                continue
            if not data:
                raise EOFError
            return data

    def write(self, data: bytes | memoryview) -> None:
        """Encrypts bytes and sends them."""
        left = memoryview(data)
        while left:
            with self._lock:
                written = self._tls.write(left[:_CHUNK])
                encrypted = self._outgoing.read()
            self._write(encrypted)
            left = left[written:]
