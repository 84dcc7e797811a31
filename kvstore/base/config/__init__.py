"""cluster.yaml as frozen structs: every limit, timeout and default of a node, with its unit and reason.

`parse_config` takes the content of the file and the environment variables, and does no I/O. A mistake in
either raises a `ConfigError` that names the file, the path of the setting, what was expected and what was
found. Every setting has bounds, so that a node never starts with a value that cannot work.

`KVSTORE_<NAME>` or `KVSTORE_<SECTION>_<NAME>` overrides a single value (`KVSTORE_SHARDS=64`,
`KVSTORE_TIMEOUTS_REQUEST_S=2`). A misspelt name within a section is an error. Other variables with that
prefix are ignored, and so are the variables that Kubernetes sets for a Service.
"""

from kvstore.base.config.addresses import split_address
from kvstore.base.config.agreement import agreed_facts, as_text, config_hash
from kvstore.base.config.auto_shards import AUTO
from kvstore.base.config.errors import ConfigError
from kvstore.base.config.reading import parse_config
from kvstore.base.config.settings import Config, Limits, NodeConfig, Snapshot, describe_settings
from kvstore.base.config.writing import as_tree, as_yaml
