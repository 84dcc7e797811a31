"""The function that returns the text of each page."""

from tests.reference import commands, limits, metrics, python, redis_commands, routes, settings, states

WRITERS = {
    "docs/reference/settings.md": settings.write,
    "docs/reference/metrics.md": metrics.write,
    "docs/reference/routes.md": routes.write,
    "docs/reference/commands.md": commands.write,
    "docs/reference/python.md": python.write,
    "docs/reference/limits.md": limits.write,
    "docs/reference/states.md": states.write,
    redis_commands.PAGE: redis_commands.write,
}
