"""What users of redis-cli, etcdctl and other tools type out of habit, with kvctl's closest equivalents. These
are only suggested, because they differ too much to be run instead.

This module is imported only after a usage error, so that correct commands start quickly."""

_COMMANDS = {
    "del rm delete remove": ("revoke", "drop"),
    "put set add create": ("apply", "add", "create", "set", "grant", "put"),
    "status health endpoint info ping": ("status", "cluster status"),
    "keys scan": ("ls PREFIX",),
    "dbsize": ("ls --count",),
    "exists mget": ("get",),
    "ttl pttl timetolive": ("get -o json",),
    "expire pexpire": ("touch",),
    "persist": ("touch KEY --no-ttl",),
    "setex psetex": ("put KEY VALUE --ttl DURATION",),
    "setnx": ("put KEY VALUE --if-absent",),
    "getset": ("put KEY VALUE --prev",),
    "getdel": ("del KEY --prev",),
    "unlink": ("del",),
    "flushdb flushall": ("del --all",),
    "decr decrby": ("incr KEY -1",),
    "mset multi": ("txn",),
    "subscribe psubscribe monitor": ("watch",),
    "member": ("node",),
    "snapshot": ("backup",),
    "save bgsave": ("backup create", "create"),
    "restore": ("backup restore",),
    "compact compaction defrag": ("cluster reclaim",),
    "alarm": ("doctor",),
    "move-leader": ("shard transfer",),
    "make-mirror": ("mirror",),
    "followers": ("change-readers",),
    "flag flags feature feature-flag toggle": ("experiment",),
}
COMMANDS = {word: ours for words, ours in _COMMANDS.items() for word in words.split()}
"""For each foreign command, our candidates. A group suggests the first candidate that it has."""

OPTIONS = {
    ("get", "--prefix"): "ls PREFIX",
    ("get", "--from-key"): "ls --start KEY",
    ("get", "--keys-only"): "ls PREFIX --keys-only",
    ("get", "--count-only"): "ls PREFIX --count",
    ("get", "--limit"): "ls PREFIX --limit N",
    ("get", "--print-value-only"): "get KEY",
    ("get", "--ttl"): "get KEY -o json",
    ("get", "-w"): "get KEY -o json",
    ("get", "--write-out"): "get KEY -o json",
    ("ls", "--prefix"): "ls PREFIX",
}
"""For a top-level command and an option that it lacks, the command line to suggest."""

FORM_OPTIONS = {"--json": "-o json", "--jsonl": "-o jsonl", "--raw": "-o raw"}
"""For an option that any command may lack, the option to suggest."""

SET_WORDS = {
    "EX": "put KEY VALUE --ttl DURATION",
    "PX": "put KEY VALUE --ttl DURATION",
    "NX": "put KEY VALUE --if-absent",
}
"""For a word that follows the value in Redis' SET, the command line to suggest."""
