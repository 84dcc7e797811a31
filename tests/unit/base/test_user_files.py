"""The size and the encodings of the files that users give."""

import pytest

from kvstore.base import user_files


def test_a_file_may_reach_the_limit_but_not_exceed_it(tmp_path, monkeypatch):
    monkeypatch.setattr(user_files, "FILE_BYTES_MAX", 1 << 20)
    (path := tmp_path / "full").write_bytes(bytes(1 << 20))
    assert len(user_files.read_file(str(path))) == 1 << 20
    with pytest.raises(OSError, match="at most 1 MiB: '/dev/zero'"):
        user_files.read_file("/dev/zero")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_text_is_the_same_in_each_encoding(encoding, mark):
    assert user_files.text_of(f"{mark}zone: Łódź\r\n".encode(encoding)) == "zone: Łódź\r\n"


def test_another_encoding_is_refused_with_its_line():
    with pytest.raises(ValueError, match="line 2 is not UTF-8"):
        user_files.text_of("a: 1\nb: Zürich".encode("cp1252"))
