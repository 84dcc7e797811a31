"""Runs Kubernetes' API server."""

from contextlib import contextmanager

import trustme

from chaos.targets.local import free_ports
from tests.programs import installed
from tests.programs.running import Program, eventually, output_of


@contextmanager
def api_server(addresses, directory):
    """The start of a kubectl command for an API server that is ready."""
    programs, [port], key = installed.kubernetes(), free_ports(1), directory / "accounts.key"
    trustme.CA().private_key_pem.write_to_path(key)
    (directory / "tokens").write_text("secret,admin,1,system:masters\n")
    server = [
        programs / "kube-apiserver",
        f"--etcd-servers={','.join(f'http://{address}' for address in addresses)}",
        "--etcd-compaction-interval=10s", "--endpoint-reconciler-type=none",
        "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", f"--secure-port={port}",
        f"--cert-dir={directory}", f"--token-auth-file={directory}/tokens", "--authorization-mode=RBAC",
        f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}",
        "--service-account-issuer=test", "--service-cluster-ip-range=10.0.0.0/24",
    ]  # fmt: skip
    command = [
        programs / "kubectl", f"--server=https://127.0.0.1:{port}", "--token=secret",
        "--kubeconfig=/dev/null",
        f"--certificate-authority={directory}/apiserver.crt", f"--cache-dir={directory}/cache",
    ]  # fmt: skip
    with Program(server, log=directory / "kube-apiserver.log") as running:
        eventually(lambda: output_of(*command, "get", "--raw", "/readyz") == "ok")
        eventually(lambda: output_of(*command, "get", "namespace", "default"))
        yield command
        assert running.is_silent(), "the API server has ended"
