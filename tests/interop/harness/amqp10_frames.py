"""An AMQP 1.0 client that sends any bytes, and reads only when it is asked to."""

import struct

from proton import Data, Described, symbol, uint, ulong

from .probes import BufferedSocket

OPEN, BEGIN, ATTACH, FLOW, TRANSFER, DISPOSITION, DETACH, END, CLOSE = range(0x10, 0x19)
SOURCE, TARGET, SASL_INIT, SASL_OUTCOME = 0x28, 0x29, 0x41, 0x44
SASL_HEADER, HEADER = b"AMQP\3\1\0\0", b"AMQP\0\1\0\0"
WINDOW = uint(2**30)
CHUNK_BYTES = 30_000


def described(code, *fields):
    return Described(ulong(code), list(fields))


def encode(value):
    data = Data()
    data.put_object(value)
    return bytes(data.encode())


def frame(body, kind=0, channel=0):
    return struct.pack(">IBBH", 8 + len(body), 2, kind, channel) + body


class RawClient(BufferedSocket):
    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def put(self, code, *fields, payload=b"", channel=0):
        self.send(frame(encode(described(code, *fields)) + payload, code >= SASL_INIT, channel))

    def until(self, *codes):
        """Returns the next performative with one of these codes, or None if the connection ends first."""
        while head := self.file.read(8):
            if head.startswith(b"AMQP"):
                continue
            body = self.file.read(int.from_bytes(head[:4], "big") - 8)
            if body and body[2] in codes:
                data = Data()
                data.decode(body)
                return data.get_object()
        return None

    def begin(self, user="guest", password="guest", window=WINDOW, product="raw"):
        """Logs in, and begins a session that accepts `window` frames."""
        self.send(SASL_HEADER)
        self.put(SASL_INIT, symbol("PLAIN"), f"\0{user}\0{password}".encode())
        assert self.until(SASL_OUTCOME).value[0] == 0
        self.send(HEADER)
        self.put(OPEN, "raw", *[None] * 8, {symbol("product"): product})
        self.window = uint(window)
        self.put(BEGIN, None, uint(0), self.window, WINDOW)
        assert self.until(BEGIN)
        return self

    def attach(self, handle, address, credit=None):
        """Attaches a sender, or a receiver if there is credit. Returns False if the server refuses the link."""
        ends, is_receiver = (described(SOURCE, address), described(TARGET, address)), credit is not None
        self.put(ATTACH, f"link{handle}", uint(handle), is_receiver, None, None, *ends, None, None, uint(0))
        answer = self.until(ATTACH if is_receiver else FLOW, DETACH, END, CLOSE)
        if is_receiver:
            self.put(FLOW, None, self.window, uint(0), WINDOW, uint(handle), None, uint(credit))
        return answer is not None and answer.descriptor in (ATTACH, FLOW)

    def transfer(self, handle, delivery, message, is_complete=True):
        for start in range(0, len(message), CHUNK_BYTES):
            more = not is_complete or start + CHUNK_BYTES < len(message)
            chunk = message[start : start + CHUNK_BYTES]
            self.put(TRANSFER, uint(handle), uint(delivery), b"t", uint(0), False, more, payload=chunk)
