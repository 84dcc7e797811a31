import os
import secrets

import pytest

from tests.programs.chart.drill import Drill


@pytest.fixture(scope="module")
def drill():
    if not (kubeconfig := os.environ.get("DRILL_KUBECONFIG")):
        pytest.skip("needs DRILL_KUBECONFIG")
    if kept := os.environ.get("DRILL_NAMESPACE"):
        yield Drill(kubeconfig, kept)
        return
    made = Drill(kubeconfig, f"drill-{secrets.token_hex(3)}")
    made.kubectl("create", "namespace", made.namespace)
    yield made
    made.kubectl("delete", "namespace", made.namespace, "--wait=false")
