"""A real API server and controller manager in the pods' network, with stand-ins for kubelet and DNS.

A real kubelet would change kernel settings of the machine.
"""

import ctypes
import json
import os
import shutil
import ssl
import subprocess
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer
from urllib.error import HTTPError

import trustme

from tests.programs import installed
from tests.programs.running import Program, eventually
from tests.support.pods import KUBELET, NAMESPACE, Pod, Pods

CORE = f"/api/v1/namespaces/{NAMESPACE}"
CONTROLLERS = "statefulset,deployment,replicaset,job,endpointslice,garbagecollector,serviceaccount"
MACHINES = 5
POLL_S = 0.3
RESTART_S = 5
LOGS_PORT = 10250
NO_TRUST = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def fetch(url, method="GET", body=None, headers=(), tls=NO_TRUST):
    """Raises OSError, also for an error's status."""
    handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls)
    request = urllib.request.Request(url, body, dict(headers), method=method)
    try:
        with urllib.request.build_opener(*handlers).open(request, timeout=60) as response:
            return response.read()
    except HTTPError as error:
        error.close()
        raise
    except HTTPException as error:
        raise OSError(error) from error


@contextmanager
def repeated(step):
    """Call `step` again and again in a thread. Its exception is raised at the end of the block."""
    ended = threading.Event()

    def repeat():
        while not ended.wait(POLL_S):
            step()

    with ThreadPoolExecutor(1) as pool:
        outcome = pool.submit(repeat)
        try:
            yield
        finally:
            ended.set()
            outcome.result()


class Kubernetes(Pods):
    """Inside its context, the calling thread is in the pods' network, and reaches nothing else."""

    def __init__(self, directory):
        self._programs = installed.kubernetes()
        super().__init__(directory, {}, "chaos.targets.bridge")
        self.broken = set()
        """The uids of pods whose container is killed, and does not start again."""
        self._lives, self._claims = {}, {}
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._kubeconfig = directory / "kubeconfig"

    def __enter__(self):
        with ExitStack() as stack:
            stack.callback(self.close)
            outside = stack.enter_context(open("/proc/thread-self/ns/net"))
            stack.callback(ctypes.CDLL(None).setns, outside.fileno(), 0)
            self._network.enter(KUBELET)
            self._start_servers(stack)
            self._add_machines(stack)
            stack.callback(lambda: [life.close() for life in self._lives.values()])
            stack.enter_context(repeated(self._step))
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()

    def api(self, path, method="GET", body=None):
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": "Bearer secret", "Content-Type": kind}
        content = body and json.dumps(body).encode()
        return json.loads(fetch(f"https://{KUBELET}:6443{path}", method, content, headers, self._tls))

    def helm(self, *arguments):
        """Returns the exit code and all output."""
        command = ["helm", f"--kubeconfig={self._kubeconfig}", f"--namespace={NAMESPACE}", *arguments]
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.directory)}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=400)
        return done.returncode, done.stdout + done.stderr

    def _start_servers(self, stack):
        def start(*command):
            log = place / f"{os.path.basename(command[0])}.log"
            stack.enter_context(Program(command, log=log, env={"PATH": os.environ["PATH"]}))

        place, authority = self.directory, trustme.CA()
        authority.configure_trust(self._tls)
        authority.cert_pem.write_to_path(place / "ca.crt")
        authority.private_key_pem.write_to_path(key := place / "accounts.key")
        authority.issue_cert(KUBELET).private_key_and_cert_chain_pem.write_to_path(
            pem := place / "server.pem"
        )
        (place / "tokens").write_text("secret,admin,1,system:masters\n")
        self._kubeconfig.touch(0o600)
        self._kubeconfig.write_text(
            f"clusters: [{{name: c, cluster: {{server: 'https://{KUBELET}:6443', "
            f"certificate-authority: ca.crt}}}}]\n"
            "users: [{name: u, user: {token: secret}}]\n"
            "contexts: [{name: test, context: {cluster: c, user: u}}]\n"
            "current-context: test\n"
        )
        start("etcd", f"--data-dir={place}/etcd")
        start(
            self._programs / "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379",
            f"--bind-address={KUBELET}", f"--advertise-address={KUBELET}", f"--tls-cert-file={pem}",
            f"--tls-private-key-file={pem}", f"--token-auth-file={place}/tokens", "--authorization-mode=RBAC",
            f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}",
            "--service-account-issuer=test", "--service-cluster-ip-range=10.0.0.0/24",
        )  # fmt: skip
        eventually(lambda: self.api("/api/v1/namespaces/default/services/kubernetes"))
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.api("/api/v1/namespaces", "POST", {"metadata": {"name": NAMESPACE, "labels": labels}})
        start(
            self._programs / "kube-controller-manager", f"--kubeconfig={self._kubeconfig}", "--secure-port=0",
            "--leader-elect=false", f"--controllers={CONTROLLERS},pvc-protection,root-ca-cert-publisher",
        )  # fmt: skip
        eventually(lambda: self.api(f"{CORE}/configmaps/kube-root-ca.crt"))

    def _add_machines(self, stack):
        """They share one server for the logs of pods, which Helm shows when a hook fails."""
        place = self.directory

        class Logs(BaseHTTPRequestHandler):
            def do_GET(self):
                self.send_response(200)
                self.end_headers()
                self.wfile.write((place / self.path.split("/")[3] / "log").read_bytes())

        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(place / "server.pem")
        server = stack.enter_context(TCPServer((KUBELET, LOGS_PORT), Logs))
        server.socket, server.timeout = tls.wrap_socket(server.socket, server_side=True), 0
        stack.enter_context(repeated(server.handle_request))
        status = {"addresses": [{"type": "InternalIP", "address": KUBELET}]}
        for number in range(MACHINES):
            names = {"name": f"m{number}", "labels": {"topology.kubernetes.io/zone": f"z{number % 3}"}}
            self.api("/api/v1/nodes", "POST", {"metadata": names, "status": status})

    # ---- the stand-in ----------------------------------------------------------------------------

    def _step(self):
        pods, maps = (self.api(f"{CORE}/{kind}")["items"] for kind in ("pods", "configmaps"))
        documents = self.documents | {("ConfigMap", each["metadata"]["name"]): each for each in maps}
        if documents != self.documents:
            self.documents = documents
            for pod in self.running.values():
                pod.fill_volumes()
        for document in pods:
            if (uid := document["metadata"]["uid"]) not in self._lives:
                self._lives[uid] = self._life(document)
                next(self._lives[uid])
            with suppress(StopIteration):
                self._lives[uid].send(document)
        self.write_hosts([*self._dns_records()])

    def _dns_records(self):
        for each in self.api(f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices")["items"]:
            service = f"{each['metadata']['labels']['kubernetes.io/service-name']}.{NAMESPACE}.svc"
            for endpoint in each["endpoints"] or ():
                if endpoint["conditions"]["ready"]:
                    own = f"{endpoint['hostname']}.{service}" if "hostname" in endpoint else ""
                    yield f"{endpoint['addresses'][0]} {own} {service}"

    def _life(self, document):
        """One pod, from its scheduling to its deletion. Each `yield` returns its present document."""
        name, uid = document["metadata"]["name"], document["metadata"]["uid"]
        path = f"{CORE}/pods/{name}"
        while not self._has_volumes(document):
            document = yield
        machine = f"m{document['metadata']['labels'].get('apps.kubernetes.io/pod-index', 0)}"
        self.api(f"{path}/binding", "POST", {"metadata": {"name": name}, "target": {"name": machine}})
        while "nodeName" not in document["spec"]:
            document = yield
        server = {"KUBERNETES_SERVICE_HOST": KUBELET, "KUBERNETES_SERVICE_PORT": "6443"}
        variables = document["spec"]["containers"][0].setdefault("env", [])
        variables += [{"name": key, "value": to} for key, to in server.items()]
        pod = self.running[name] = Pod(self, name, self._free.pop(0), document)
        reported, ran_at = None, time.monotonic()
        while "deletionTimestamp" not in document["metadata"]:
            if uid in self.broken:
                pod.process.kill()
            if (code := pod.process.poll()) is None:
                ran_at = time.monotonic()
            elif document["spec"]["restartPolicy"] == "Never":
                self._report(pod, "Failed" if code else "Succeeded", is_ready=False)
                break
            elif uid not in self.broken and time.monotonic() - ran_at > RESTART_S:
                pod.start()
            if (is_ready := code is None and _is_ready(pod)) != reported:
                self._report(pod, "Running", is_ready=(reported := is_ready))
            document = yield
        else:
            yield from _termination(pod, document["metadata"]["deletionGracePeriodSeconds"])
            self.api(path, "DELETE", {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})
        self._free.append(self.running.pop(name).address)

    def _report(self, pod, phase, *, is_ready):
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}
        status = {"phase": phase, "podIP": pod.address, "conditions": [ready]}
        self.api(f"{CORE}/pods/{pod.name}/status", "PATCH", {"status": status})

    def _has_volumes(self, document):
        """Whether the pod's claims exist. A new claim of an old name gets an empty directory."""
        claims = [each["metadata"] for each in self.api(f"{CORE}/persistentvolumeclaims")["items"]]
        uids = {each["name"]: each["uid"] for each in claims if "deletionTimestamp" not in each}
        for volume in document["spec"].get("volumes", ()):
            if claim := volume.get("persistentVolumeClaim", {}).get("claimName"):
                if claim not in uids:
                    return False
                place = self.directory / document["metadata"]["name"] / volume["name"]
                if self._claims.get(place, uids[claim]) != uids[claim]:
                    shutil.rmtree(place)
                self._claims[place] = uids[claim]
        return True

    def content_of(self, volume):
        if "projected" in volume:
            token = self.api(f"{CORE}/serviceaccounts/kvstore/token", "POST", {"spec": {}})["status"]["token"]
            return {"token": token, "ca.crt": (self.directory / "ca.crt").read_text()}
        return super().content_of(volume)


def _is_ready(pod):
    try:
        if probe := pod.container.get("readinessProbe"):
            fetch(f"http://{pod.address}:7401{probe['httpGet']['path']}")
    except OSError:
        return False
    return True


def _termination(pod, grace_s):
    def ending(process):
        try:
            while process.poll() is None and time.monotonic() < end:
                yield
        finally:
            process.kill()
            process.wait()

    end = time.monotonic() + grace_s
    if "lifecycle" in pod.container and pod.process.poll() is None:
        yield from ending(pod.run(*pod.container["lifecycle"]["preStop"]["exec"]["command"]))
    pod.process.terminate()
    yield from ending(pod.process)
