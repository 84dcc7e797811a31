"""The `kvctl` program: global options and the table of commands."""

import click

from kvstore import __version__
from kvstore.cli import output
from kvstore.cli.command import Root, global_options

_SECTIONS = {
    "Keys": {
        "put": ("kvstore.cli.keys.kv:put", "Write a value."),
        "get": ("kvstore.cli.keys.kv:get", "Print a key's value."),
        "del": ("kvstore.cli.keys.kv:delete", "Delete a key, or all keys with a prefix."),
        "ls": ("kvstore.cli.keys.kv:ls", "List keys in order."),
        "incr": ("kvstore.cli.keys.kv:incr", "Add to a counter and print it."),
        "touch": ("kvstore.cli.keys.kv:touch", "Change or remove a key's time to live."),
        "txn": ("kvstore.cli.keys.txn:txn", "Run a transaction."),
        "watch": ("kvstore.cli.keys.watch:watch", "Follow changes to keys."),
        "export": ("kvstore.cli.keys.export:export", "Export keys as JSON lines."),
        "import": ("kvstore.cli.keys.export:import_", "Import keys from JSON lines, etcd or Redis."),
    },
    "Leases, locks and elections": {
        "lease": ("kvstore.cli.keys.lease:lease", "Grant, renew, revoke and list leases."),
        "lock": ("kvstore.cli.keys.lock:lock", "Run a command while holding a lock."),
        "elect": ("kvstore.cli.keys.lock:elect", "Run a command as the elected leader, or show the leader."),
    },
    "Work queues": {
        "queue": ("kvstore.cli.keys.queue:queue", "Put, take and acknowledge the items of work queues."),
    },
    "Applications": {
        "limit": ("kvstore.cli.apps.rate_limit:limit", "Manage and check rate limits."),
        "cache": ("kvstore.cli.apps.cache:cache", "Manage shared caches."),
        "experiment": ("kvstore.cli.apps.experiment:experiment", "Manage feature flags and experiments."),
        "gateway": ("kvstore.cli.apps.gateway:gateway", "Manage the API gateway's tokens."),
    },
    "Trying it out": {
        "demo": ("kvstore.cli.demo.command:demo", "Run a temporary cluster on this machine."),
        "shell": ("kvstore.cli.shell.command:shell", "Type commands, with history and completion of keys."),
        "bench": ("kvstore.cli.bench.command:bench", "Measure throughput and latency."),
        "completion": ("kvstore.cli.completion:completion", "Print the shell completion script."),
        "help": ("kvstore.cli.about:help_", "Print the help of kvctl, or of COMMAND."),
        "version": ("kvstore.cli.about:version", "Print the version of kvctl."),
    },
    "Running a cluster": {
        "init": ("kvstore.cli.cluster.init:init", "Prepare a secure cluster, or write a cluster.yaml."),
        "cluster": (
            "kvstore.cli.cluster.commands:cluster",
            "Inspect, resize, upgrade or recover the cluster.",
        ),
        "node": ("kvstore.cli.cluster.node:node", "List, add, drain and remove nodes."),
        "shard": ("kvstore.cli.cluster.shard:shard", "List shards; move replicas and leaders."),
        "explain": ("kvstore.cli.cluster.commands:explain", "Show where a key is stored."),
        "backup": ("kvstore.cli.backup.commands:backup", "Create, verify and restore backups."),
        "mirror": ("kvstore.cli.backup.mirror:mirror", "Keep a standby cluster up to date."),
    },
    "Finding and repairing faults": {
        "doctor": ("kvstore.cli.monitoring.doctor:doctor", "Check the cluster and suggest remedies."),
        "top": ("kvstore.cli.monitoring.top:top", "Show the load on nodes and shards, live."),
        "quota": ("kvstore.cli.monitoring.quota:quota", "See which prefixes take the space, and limit them."),
        "audit": ("kvstore.cli.monitoring.audit:audit", "Show who has administered or deleted, and when."),
        "debug": (
            "kvstore.cli.monitoring.debug:debug",
            "Collect status, metrics and stacks into one archive.",
        ),
        "wal": ("kvstore.cli.cluster.wal:wal", "Inspect a node's write-ahead log, offline."),
        "quarantine": ("kvstore.cli.cluster.quarantine:quarantine", "Handle quarantined replicas, offline."),
        "aside": ("kvstore.cli.cluster.aside:aside", "Handle replicas that a recovery has put aside."),
    },
    "Users and certificates": {
        "auth": ("kvstore.cli.security.access:auth", "Turn authentication on or off."),
        "user": ("kvstore.cli.security.access:user", "Manage users and their tokens."),
        "role": ("kvstore.cli.security.access:role", "Manage roles and their grants."),
        "cert": ("kvstore.cli.security.cert:cert", "Create and inspect TLS certificates."),
    },
}

_HELP = """Read, write and administer a kvstore cluster.

\b
Examples:
  kvctl demo                         start a cluster to try things on
  kvctl put user/1 ann               write a value
  kvctl get user/1                   print it
  echo hello | kvctl put greeting -  write a value from stdin
  kvctl ls user/ -o jsonl            list a prefix for a program
  kvctl watch --prefix user/         follow changes
  kvctl lock backup -- make-backup   run a command while holding a lock
  kvctl cluster status               check the cluster's health

Options are read from the command line, then from KVCTL_* variables, then from the context. A context
named by --context goes before the variables. stdout carries only data. \
"""

_EPILOG = """\b
Exit codes:
  0  ok                         4  precondition failed, lock not acquired
  1  failure                    5  denied
  2  wrong usage                6  unavailable, or outcome unknown
  3  key or lease not found     7  a check failed
"""

cli = Root(
    "kvctl",
    sections=_SECTIONS,
    params=global_options(),
    help=_HELP,
    epilog=_EPILOG,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    no_args_is_help=True,
)
click.version_option(__version__, message="kvctl %(version)s", help="Print the version.")(cli)


def main() -> None:
    """Entry point of the `kvctl` script."""
    output.prepare()
    cli(prog_name="kvctl")
