"""The paths of etcd's health probes. They are in a module of their own, which can be imported without the
optional packages of the etcd port."""

from typing import Final

CHECKS: Final = {
    "/livez": ("serializable_read",),
    "/readyz": ("data_corruption", "serializable_read", "linearizable_read", "non_learner"),
}
PROBE_PATHS: Final = frozenset(
    path for root, names in CHECKS.items() for path in (root, *(f"{root}/{name}" for name in names))
)
