"""The format of small checksummed files: four magic bytes, the body's CRC32C (big endian), and the body."""

from kvstore.base.checksums import crc32c


def seal(magic: bytes, body: bytes) -> bytes:
    return magic + crc32c(body).to_bytes(4, "big") + body


def unseal(magic: bytes, content: bytes) -> bytes | None:
    """Return the body, or None if the content is damaged or has different magic bytes."""
    body = content[8:]
    checksum = int.from_bytes(content[4:8], "big")
    if content[:4] != magic or not body or crc32c(body) != checksum:
        return None
    return body
