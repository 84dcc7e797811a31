import sysconfig

import pytest

from kvstore.base import interpreter

PGO_FLAGS = "-fprofile-use -fprofile-correction"
BUILDS = {
    "pyenv": (False, {"CONFIG_ARGS": "'--enable-shared'", "PGO_PROF_USE_FLAG": PGO_FLAGS}),
    "switched off": (False, {"CONFIG_ARGS": "'--enable-optimizations=no'"}),
    "debug": (False, {"CONFIG_ARGS": "'--with-pydebug'", "prefix": "/usr", "Py_DEBUG": 1}),
    "Docker": (True, {"CONFIG_ARGS": "'--enable-optimizations' '--with-lto'", "prefix": "/usr/local"}),
    "make profile-opt": (True, {"CONFIG_ARGS": "'--enable-shared'", "PY_CORE_CFLAGS": f"-O3 {PGO_FLAGS}"}),
    "Debian": (None, {"CONFIG_ARGS": "'--enable-shared' '--prefix=/usr'", "prefix": "/usr"}),
    "Windows": (None, {}),
}


@pytest.mark.parametrize("build", BUILDS)
def test_a_build_counts_as_not_optimised_only_where_its_settings_show_it(build, monkeypatch):
    expected, settings = BUILDS[build]
    monkeypatch.setattr(sysconfig, "get_config_var", settings.get)

    assert interpreter.is_optimised() is expected
