"""A real control plane of Kubernetes, and a stand-in for its scheduler, its DNS and its kubelets.

Each pod gets a network namespace, and each container a root with its volumes. It needs root, and a network of its own.
"""

import base64
import contextlib
import http.client
import http.server
import itertools
import json
import os
import re
import shlex
import signal
import ssl
import subprocess
import threading
import time
import traceback
import urllib.error
import urllib.parse
import urllib.request

from common import BINARY, run

GATEWAY = "10.99.0.1"
GATEWAY_IPV6 = "fd00:99::1"
SERVER = f"https://{GATEWAY}:6443"
KUBELET_PORT = 10250
NODES = 5
CORE = "/api/v1/namespaces/default"
CONTROLLERS = "statefulset,disruption,serviceaccount,job,garbagecollector,pvc-protection,endpointslice"
# The program in each image. Others cannot be pulled.
IMAGES = {"quorate": BINARY, "quorate:next": BINARY}
if os.path.exists(released := os.environ.get("RELEASE_BINARY", "")):
    IMAGES["quorate:" + run(released, "--version").split()[1]] = released
# OpenShift gives such a user, and such a group for volumes, to a pod that names none.
ASSIGNED_ID = 1000650000
# Like a kubelet, it verifies no certificate of a probe.
OPENER = urllib.request.build_opener(
    urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=ssl._create_unverified_context())
)


def api(path, method="GET", body=None, patch="merge-patch"):
    """Returns None if the object does not exist, or has been replaced."""
    kind = f"application/{patch}+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": "Bearer test", "Content-Type": kind}
    request = urllib.request.Request(SERVER + path, body and json.dumps(body).encode(), headers, method=method)
    try:
        with OPENER.open(request, timeout=60) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        if error.code not in (404, 409):
            raise OSError(error.read()) from None


def secret(name):
    found = api(f"{CORE}/secrets/{name}") or {}
    return {key: base64.b64decode(value).decode() for key, value in found.get("data", {}).items()}


def start_control_plane(case):
    for change in ["link add pods up address 02:00:00:00:00:01 type bridge", f"address add {GATEWAY}/16 dev pods"]:
        run("ip", *change.split())
    case.addCleanup(run, "ip", "link", "delete", "pods")
    run("ip", "address", "add", f"{GATEWAY_IPV6}/64", "dev", "pods", "nodad")

    certificate = f"""req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=api -keyout api.key
        -out api.crt -addext subjectAltName=IP:{GATEWAY},IP:{GATEWAY_IPV6} -addext basicConstraints=CA:FALSE
        -CA api-ca.crt -CAkey api-ca.key"""
    authority = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=ca -keyout api-ca.key"
    run("openssl", *authority.split(), "-out", "api-ca.crt", cwd=case.dir)
    run("openssl", *certificate.split(), cwd=case.dir)
    run("openssl", "genrsa", "-out", case.dir / "accounts.key")
    (case.dir / "tokens").write_text("test,admin,1,system:masters\n")
    case.spawn("etcd", "etcd", "--unsafe-no-fsync", "--log-level=error")
    flags = f"""--etcd-servers=http://127.0.0.1:2379 --bind-address=:: --advertise-address={GATEWAY}
        --tls-cert-file=api.crt --tls-private-key-file=api.key --kubelet-preferred-address-types=InternalIP
        --token-auth-file=tokens --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/24
        --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key
        --service-account-issuer={SERVER}"""
    case.spawn("api", "kube-apiserver", *flags.split())
    # The controllers exit unless it is ready within seconds of their start.
    case.wait("the API server is ready", lambda: api(CORE) and OPENER.open(f"{SERVER}/readyz", timeout=60).read(), 600)

    os.environ["KUBECONFIG"] = str(case.dir / "kubeconfig")
    for change in [
        f"set-cluster test --server={SERVER} --certificate-authority={case.dir}/api-ca.crt",
        "set-credentials test --token=test",
        "set-context test --cluster=test --user=test",
        "use-context test",
    ]:
        run("kubectl", "config", *change.split())
    flags = ["--kubeconfig=kubeconfig", "--secure-port=0", "--leader-elect=false", f"--controllers={CONTROLLERS}"]
    case.spawn("controllers", "kube-controller-manager", *flags)

    run("kubectl", "label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
    status = {
        "addresses": [{"type": "InternalIP", "address": GATEWAY}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": KUBELET_PORT}},
    }
    for number in range(NODES):
        metadata = {"name": f"node-{number}", "labels": {"topology.kubernetes.io/zone": f"zone-{number % 3}"}}
        api("/api/v1/nodes", "POST", {"metadata": metadata, "status": status})


class Missing(Exception):
    """A container cannot start yet, because it needs this."""


class Logs(http.server.BaseHTTPRequestHandler):
    """Serves /containerLogs/NAMESPACE/POD/CONTAINER, from which Helm shows why a hook has failed."""

    def log_message(self, *_):
        pass

    def do_GET(self):
        log = self.server.dir / f"{urllib.parse.urlsplit(self.path).path.split('/')[3]}.log"
        self.send_response(200)
        self.end_headers()
        self.wfile.write(log.read_bytes() if log.exists() else b"")


class Kubelets:
    def __init__(self, case):
        self.dir, self.pods, self.numbers = case.dir, {}, itertools.count(2)
        self.errors, self.ended = [], threading.Event()
        self.reset()
        (self.dir / "hosts").touch()
        self.serve_logs(case)
        self.watcher = self.start(self.watch)
        case.addCleanup(self.stop)

    def reset(self):
        # The containers of these pods are killed, and do not start.
        self.broken = set()
        # New pods get an IPv6 address instead of an IPv4 address.
        self.has_ipv6 = False
        # Gets a pod and a line: "starts" before one of its containers does, and then each line that a container logs.
        self.on_output = lambda pod, line: None

    def serve_logs(self, case):
        server = case.enterContext(http.server.ThreadingHTTPServer((GATEWAY, KUBELET_PORT), Logs))
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self.dir / "api.crt", self.dir / "api.key")
        server.socket, server.dir = tls.wrap_socket(server.socket, server_side=True), self.dir
        self.start(server.serve_forever)
        case.addCleanup(server.shutdown)

    def start(self, work):
        def guarded():
            try:
                work()
            except Exception as error:
                traceback.print_exc()
                self.errors.append(error)

        (thread := threading.Thread(target=guarded)).start()
        return thread

    def stop(self):
        self.ended.set()
        self.watcher.join()
        for pod in self.pods.values():
            pod.thread.join()

    def watch(self):
        while not self.ended.wait(0.3):
            listed = {found["metadata"]["uid"]: found for found in api(f"{CORE}/pods")["items"]}
            for uid in listed.keys() - self.pods.keys():
                self.pods[uid] = Pod(self, listed[uid])

            lines = ""
            for uid, pod in self.pods.items():
                pod.is_deleted = uid not in listed or "deletionTimestamp" in listed[uid]["metadata"]
                if uid in listed and pod.node and (domain := pod.spec.get("subdomain")):
                    lines += f"{pod.ip} {pod.name}.{domain}.default.svc {pod.name}.{domain}\n"
            # In place, because the containers have mounted the file.
            with open(self.dir / "hosts", "r+") as hosts:
                hosts.write(lines.ljust(2000, "\n"))


class Pod:
    def __init__(self, kubelets, found):
        self.kubelets, self.spec, self.metadata = kubelets, found["spec"], found["metadata"]
        self.name, self.number = self.metadata["name"], next(kubelets.numbers)
        self.path = f"{CORE}/pods/{self.name}"
        self.has_ipv6 = kubelets.has_ipv6
        self.ip = f"fd00:99::{self.number:x}" if self.has_ipv6 else f"10.99.{self.number // 256}.{self.number % 256}"
        self.root = kubelets.dir / f"root-{self.number}"
        self.identity = {"runAsUser": ASSIGNED_ID, "runAsGroup": 0, "fsGroup": ASSIGNED_ID} | self.spec[
            "securityContext"
        ]
        self.is_deleted = self.has_crashed = False
        self.node = self.status = self.process = None
        # The state of each container, and the last line of the running one.
        self.states, self.last_line = {}, ""
        self.thread = kubelets.start(self.live)

    def crash(self):
        """Ends the running container at once, as if it had failed."""
        self.has_crashed = True
        if self.process:
            self.process.kill()

    def lasts(self, pause=0.3):
        return not self.kubelets.ended.wait(pause) and not self.is_deleted

    def report(self, phase, is_ready=False):
        status = {"phase": phase, "podIP": self.ip, "podIPs": [{"ip": self.ip}]}
        status["conditions"] = [{"type": "Ready", "status": str(is_ready)}]
        for kind in "initContainer", "container":
            status[f"{kind}Statuses"] = [
                {"name": one["name"], "image": one["image"], "imageID": "", "restartCount": 0}
                | self.states[one["name"]]
                for one in self.spec.get(f"{kind}s", [])
                if one["name"] in self.states
            ]
        if status != self.status:
            # This kind of patch keeps the condition that an eviction has added.
            patch = {"metadata": {"uid": self.metadata["uid"]}, "status": status}
            try:
                api(f"{self.path}/status", "PATCH", patch, "strategic-merge-patch")
            except OSError as error:
                # The pod has been replaced.
                if "metadata.uid" not in str(error):
                    raise
        self.status = status

    def live(self):
        if self.schedule():
            with self.network():
                self.run_containers()
        if self.is_deleted:
            api(self.path, "DELETE", {"gracePeriodSeconds": 0, "preconditions": {"uid": self.metadata["uid"]}})

    def schedule(self):
        """Each member gets the node with its number. A pod waits while it has none, or its claim is being replaced."""
        index = int(self.metadata["labels"].get("apps.kubernetes.io/pod-index", 0))
        while index >= NODES or not self.has_claims():
            if not self.lasts():
                return False
        metadata = {"name": self.name, "uid": self.metadata["uid"]}
        api(f"{self.path}/binding", "POST", {"metadata": metadata, "target": {"name": f"node-{index}"}})
        self.node = f"node-{index}"
        return True

    def run_containers(self):
        waiting = self.spec.get("initContainers", []) + self.spec["containers"]
        runs_once = self.spec["restartPolicy"] == "Never"
        while self.lasts(0.1):
            if self.name in self.kubelets.broken:
                continue
            container = waiting[0]
            try:
                code = self.run_container(container)
            except Missing as missing:
                self.states[container["name"]] = {"ready": False, "state": {"waiting": {"message": str(missing)}}}
                self.report("Pending")
                self.lasts(1)
                continue

            ended = {"exitCode": code} | ({"message": self.last_line} if code else {})
            self.states[container["name"]] = {"ready": False, "state": {"terminated": ended}}
            if code == 0 and len(waiting) > 1:
                waiting.pop(0)
            elif runs_once:
                return self.report("Failed" if code else "Succeeded")
            else:
                self.report("Running" if len(waiting) == 1 else "Pending")
                self.lasts(1)
        # A Job waits for this before it replaces or forgets its pod.
        if runs_once and self.is_deleted:
            self.report("Failed")

    @contextlib.contextmanager
    def network(self):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; cat"], **pipes) as holder:
            holder.stdout.readline()
            self.enter = ["nsenter", f"--net=/proc/{holder.pid}/ns/net"]
            run(*f"ip link add pod{self.number} up master pods type veth peer name eth0 netns {holder.pid}".split())
            address = f"{self.ip}/64 nodad" if self.has_ipv6 else f"{self.ip}/16"
            changes = f"address add {address} dev eth0\nlink set eth0 up\nlink set lo up\n"
            run(*self.enter, "ip", "-batch", "-", input=changes)
            yield

    def environment(self, container):
        values = {
            "PATH": "/opt:/usr/bin:/usr/sbin",
            "KUBERNETES_SERVICE_HOST": GATEWAY_IPV6 if self.has_ipv6 else GATEWAY,
            "KUBERNETES_SERVICE_PORT": "6443",
        }
        for source in container.get("envFrom", []):
            values |= required(secret(source["secretRef"]["name"]), source)

        fields = {"metadata.name": self.name, "spec.nodeName": self.node, "status.podIP": self.ip}
        for variable in container.get("env", []):
            match variable.get("valueFrom"):
                case None:
                    value = expand(variable.get("value", ""), values)
                case {"fieldRef": {"fieldPath": path}}:
                    value = fields[path]
                case {"secretKeyRef": source}:
                    value = secret(source["name"]).get(source["key"])
                case {"configMapKeyRef": source}:
                    value = (api(f"{CORE}/configmaps/{source['name']}") or {}).get("data", {}).get(source["key"])
            if value is not None:
                values[variable["name"]] = value
            elif not source.get("optional"):
                raise Missing(source)
        return values

    def volume(self, name):
        directory, files = self.kubelets.dir / f"volume-{self.number}-{name}", {}
        match next(volume for volume in self.spec["volumes"] if volume["name"] == name):
            case {"persistentVolumeClaim": {"claimName": claim}}:
                found = required(api(f"{CORE}/persistentvolumeclaims/{claim}"), claim)
                directory = self.kubelets.dir / found["metadata"]["uid"]
            case {"secret": source}:
                files = secret(source["secretName"])
                required(files or source.get("optional"), source)
                if files and "items" in source:
                    files = {item["path"]: required(files.get(item["key"]), item) for item in source["items"]}
            case {"projected": _}:
                account = self.spec["serviceAccountName"]
                token = required(api(f"{CORE}/serviceaccounts/{account}/token", "POST", {"spec": {}}), account)
                authority = (self.kubelets.dir / "api-ca.crt").read_text()
                files = {"token": token["status"]["token"], "namespace": "default", "ca.crt": authority}

        directory.mkdir(exist_ok=True)
        os.chown(directory, 0, self.identity["fsGroup"])
        directory.chmod(0o2770)
        for file, content in files.items():
            (directory / file).write_text(content)
        return directory

    def has_claims(self):
        names = [
            one["persistentVolumeClaim"]["claimName"] for one in self.spec["volumes"] if "persistentVolumeClaim" in one
        ]
        claims = [api(f"{CORE}/persistentvolumeclaims/{name}") for name in names]
        return all(claim and "deletionTimestamp" not in claim["metadata"] for claim in claims)

    def start_container(self, container):
        mounts = {path: path for path in ["/usr", "/lib", "/lib64", "/dev", "/proc"] if os.path.exists(path)}
        mounts["/opt/quorate"] = required(IMAGES.get(container["image"]), f"cannot pull {container['image']}")
        mounts["/etc/hosts"] = self.kubelets.dir / "hosts"
        mounts |= {mount["mountPath"]: self.volume(mount["name"]) for mount in container["volumeMounts"]}
        script = []
        for path, source in mounts.items():
            (target := self.root / path[1:]).parent.mkdir(parents=True, exist_ok=True)
            target.mkdir(exist_ok=True) if os.path.isdir(source) else target.touch()
            script.append(shlex.join(["mount", "--rbind", str(source), str(target)]))
        (self.root / "etc/nsswitch.conf").write_text("hosts: files\n")

        user = "--userspec={runAsUser}:{runAsGroup} --groups={fsGroup}".format(**self.identity)
        script.append(f'exec chroot {user} {self.root} env --chdir={container.get("workingDir", "/")} "$@"')
        values = self.environment(container)
        words = [expand(word, values) for word in container.get("command", ["quorate"]) + container["args"]]
        command = [*self.enter, "unshare", "--mount", "sh", "-c", " && ".join(script), "sh", *words]
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "errors": "replace"}
        return subprocess.Popen(command, env=values, process_group=0, **output)

    def run_container(self, container):
        """Returns its exit status."""
        self.has_crashed = False
        self.kubelets.on_output(self, "starts")
        if self.has_crashed:
            return 1

        with self.start_container(container) as self.process:
            logger = self.kubelets.start(self.copy_output)
            try:
                self.probe_while_running(container, self.process)
                if self.is_deleted:
                    self.process.terminate()
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        self.process.wait(self.spec["terminationGracePeriodSeconds"])
            finally:
                # A shell may have children.
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(self.process.pid, signal.SIGKILL)
                logger.join()

        code = self.process.returncode
        return 1 if self.has_crashed else code if code >= 0 else 128 - code

    def copy_output(self):
        with open(self.kubelets.dir / f"{self.name}.log", "a", buffering=1) as log:
            for line in self.process.stdout:
                self.last_line = line.rstrip()
                self.kubelets.on_output(self, self.last_line)
                log.write(line)

    def probe_while_running(self, container, process):
        due, failures, is_ready = {}, {}, False
        phase = "Running" if container in self.spec["containers"] else "Pending"
        while self.lasts(0.2) and process.poll() is None and self.name not in self.kubelets.broken:
            for kind in {"readinessProbe", "livenessProbe"} & container.keys():
                if time.monotonic() < due.get(kind, 0):
                    continue
                probe = container[kind]
                due[kind] = time.monotonic() + probe["periodSeconds"]
                failures[kind] = 0 if self.passes(probe) else failures.get(kind, 0) + 1
                if kind == "livenessProbe":
                    assert failures[kind] < probe["failureThreshold"], f"{self.name} would be killed"
                else:
                    is_ready = failures[kind] < (probe["failureThreshold"] if is_ready else 1)

            # Like a kubelet, keep the reason of the last failure while the container runs again.
            before = self.states.get(container["name"], {})
            last = before.get("lastState") or {k: v for k, v in before.get("state", {}).items() if k == "terminated"}
            self.states[container["name"]] = {"ready": is_ready, "state": {"running": {}}, "lastState": last}
            self.report(phase, is_ready)

    def passes(self, probe):
        url = "{scheme}://{host}:{port}{path}".format(host=in_url(self.ip), **probe["httpGet"]).lower()
        with contextlib.suppress(OSError, http.client.HTTPException), OPENER.open(url, timeout=probe["timeoutSeconds"]):
            return True


def required(found, what):
    if not found:
        raise Missing(what)
    return found


def in_url(ip):
    return f"[{ip}]" if ":" in ip else ip


def expand(text, values):
    """Replaces $(NAME) by the value of that variable, and $$ by $."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda found: values.get(found[1], found[0]) if found[1] else "$", text)
