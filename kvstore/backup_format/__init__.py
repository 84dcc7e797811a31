"""The backup format: a directory with a file for each shard, files of leases and meta records, and a
manifest.

    blocks.py       files of checksummed blocks of rows, which can be resumed after a crash
    rows.py         the rows of keys and leases
    manifest.py     the list of files; written last, so that only a complete backup has one
    stream.py       the same files one after another, for a pipe
    pace.py         how long to pause between two reads
    changes.py      the items of the change stream, which continues a backup
    messages.py     the requests and answers by which that stream is read
    reader.py       which of those requests to send, and when
    change_files.py the files in which `kvctl backup follow` stores that stream

The package is pure: files and times are arguments.
"""
