"""A copy of documents that outlives its process in a file."""

import json

import pytest

from kvstore.apps.document_copy import DocumentCopy
from kvstore.client.changes import Delete, Put, Resynced
from kvstore.client.item import Item
from kvstore.errors import InvalidArgument
from tests.unit.apps.file_writes import wait_for_files


def copy_in(file, prefix=b"_d/"):
    return DocumentCopy(prefix, lambda name, value, _: json.loads(value), keeps_last_readable=True, file=file)


def saved(file, *changes):
    copy = copy_in(file)
    for change in (Resynced((Item(b"_d/a", b"1", 1, 1, 1),), ""), *changes):
        copy.apply(change)
    wait_for_files()


def test_the_next_process_begins_with_the_last_readable_documents(tmp_path):
    file = tmp_path / "new" / "copy"
    assert not copy_in(file).was_read
    saved(file, Put(b"_d/b", b"2", 2, ""), Put(b"_d/b", b"null", 3, ""), Delete(b"_d/a", 4, ""))
    assert (copy_in(file).was_read, copy_in(file).documents) == (True, {"b": 2})
    assert list(file.parent.iterdir()) == [file]


@pytest.mark.parametrize(
    "damage", [lambda old: old[:20], lambda old: old.replace(b"[1,", b"[7,"), lambda old: b""]
)
def test_a_damaged_file_is_reported_and_kept_aside(tmp_path, caplog, damage):
    saved(file := tmp_path / "copy")
    file.write_bytes(damaged := damage(file.read_bytes()))
    assert not copy_in(file).was_read
    assert f"{file} is not used: it is damaged" in caplog.text
    saved(file)
    assert copy_in(file).documents == {"a": 1}
    assert (tmp_path / "copy.damaged").read_bytes() == damaged


def test_a_file_that_cannot_be_written_is_reported(tmp_path, caplog):
    (tmp_path / "plain").touch()
    saved(tmp_path / "plain" / "copy")
    assert "could not be written" in caplog.text


def test_a_directory_and_the_file_of_other_documents_are_refused(tmp_path):
    saved(tmp_path / "copy")
    with pytest.raises(InvalidArgument, match="give each its own file"):
        copy_in(tmp_path / "copy", b"_e/")
    with pytest.raises(InvalidArgument, match="regular file"):
        copy_in(tmp_path)
