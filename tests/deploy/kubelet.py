"""A real control plane of Kubernetes, and a stand-in for its scheduler, its DNS and its kubelets.

Each pod gets a network namespace, and each container a root with its volumes. It needs root, and a network of its own.
"""

import base64
import contextlib
import itertools
import json
import os
import re
import shlex
import ssl
import subprocess
import threading
import time
import traceback
import urllib.error
import urllib.request

from common import BINARY, run

GATEWAY = "10.99.0.1"
SERVER = f"https://{GATEWAY}:6443"
CORE = "/api/v1/namespaces/default"
CONTROLLERS = "statefulset,disruption,serviceaccount,job,garbagecollector,pvc-protection,endpointslice"
# Like a kubelet, it verifies no certificate of a probe.
OPENER = urllib.request.build_opener(
    urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=ssl._create_unverified_context())
)


def api(path, method="GET", body=None):
    """Returns None if the object does not exist, or has been replaced."""
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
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

    run("openssl", "genrsa", "-out", case.dir / "accounts.key")
    (case.dir / "tokens").write_text("test,admin,1,system:masters\n")
    case.spawn("etcd", "etcd", "--unsafe-no-fsync", "--log-level=error")
    flags = f"""--etcd-servers=http://127.0.0.1:2379 --bind-address={GATEWAY} --advertise-address={GATEWAY}
        --cert-dir=certs --token-auth-file=tokens --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/24
        --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key
        --service-account-issuer={SERVER}"""
    case.spawn("api", "kube-apiserver", *flags.split())
    case.wait("the API server runs", lambda: api(CORE))

    os.environ["KUBECONFIG"] = str(case.dir / "kubeconfig")
    for change in [
        f"set-cluster test --server={SERVER} --certificate-authority={case.dir}/certs/apiserver.crt",
        "set-credentials test --token=test",
        "set-context test --cluster=test --user=test",
        "use-context test",
    ]:
        run("kubectl", "config", *change.split())
    flags = ["--kubeconfig=kubeconfig", "--secure-port=0", "--leader-elect=false", f"--controllers={CONTROLLERS}"]
    case.spawn("controllers", "kube-controller-manager", *flags)

    run("kubectl", "label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
    for number in range(5):
        labels = {"topology.kubernetes.io/zone": f"zone-{number % 3}"}
        api("/api/v1/nodes", "POST", {"metadata": {"name": f"node-{number}", "labels": labels}})


class Kubelets:
    def __init__(self, case):
        self.dir, self.pods, self.numbers = case.dir, {}, itertools.count(2)
        # The containers of these pods are killed, and do not start.
        self.broken = set()
        self.errors, self.ended = [], threading.Event()
        (self.dir / "hosts").touch()
        self.watcher = self.start(self.watch)
        case.addCleanup(self.stop)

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
        assert not self.errors, self.errors

    def watch(self):
        while not self.ended.wait(0.3):
            lines = ""
            for found in api(f"{CORE}/pods")["items"]:
                if (uid := found["metadata"]["uid"]) not in self.pods:
                    self.pods[uid] = Pod(self, found)
                pod = self.pods[uid]
                pod.is_deleted = "deletionTimestamp" in found["metadata"]
                if domain := found["spec"].get("subdomain"):
                    lines += f"{pod.ip} {pod.name}.{domain}.default.svc {pod.name}.{domain}\n"
            # In place, because the containers have mounted the file.
            with open(self.dir / "hosts", "r+") as hosts:
                hosts.write(lines.ljust(2000, "\n"))


class Pod:
    def __init__(self, kubelets, found):
        self.kubelets, self.spec, self.metadata = kubelets, found["spec"], found["metadata"]
        self.name, self.number = self.metadata["name"], next(kubelets.numbers)
        self.path, self.ip = f"{CORE}/pods/{self.name}", f"10.99.0.{self.number}"
        self.root = kubelets.dir / f"root-{self.number}"
        self.is_deleted, self.status = False, None
        self.thread = kubelets.start(self.live)

    def lasts(self, pause=0.3):
        return not self.kubelets.ended.wait(pause) and not self.is_deleted

    def report(self, phase, is_ready=False):
        conditions = [{"type": "Ready", "status": str(is_ready)}]
        status = {"phase": phase, "conditions": conditions, "podIP": self.ip, "podIPs": [{"ip": self.ip}]}
        if status != self.status:
            api(f"{self.path}/status", "PATCH", {"status": status})
        self.status = status

    def live(self):
        # The scheduler waits like this while a claim is being replaced.
        while not self.has_claims() and self.lasts():
            pass
        node = {"name": f"node-{self.metadata['labels'].get('apps.kubernetes.io/pod-index', 0)}"}
        api(f"{self.path}/binding", "POST", {"metadata": {"name": self.name}, "target": node})
        with self.network():
            while self.lasts():
                if self.name in self.kubelets.broken:
                    continue
                containers = self.spec.get("initContainers", []) + self.spec["containers"]
                has_succeeded = all(self.run_container(container) == 0 for container in containers)
                if self.spec["restartPolicy"] == "Never":
                    # Kubernetes deletes it without the kubelet.
                    return self.report("Succeeded" if has_succeeded else "Failed")
                self.report("Running")
        if self.is_deleted:
            api(self.path, "DELETE", {"gracePeriodSeconds": 0, "preconditions": {"uid": self.metadata["uid"]}})

    @contextlib.contextmanager
    def network(self):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; cat"], **pipes) as holder:
            holder.stdout.readline()
            self.enter = ["nsenter", f"--net=/proc/{holder.pid}/ns/net"]
            run(*f"ip link add pod{holder.pid} up master pods type veth peer name eth0 netns {holder.pid}".split())
            for change in [f"address add {self.ip}/16 dev eth0", "link set eth0 up", "link set lo up"]:
                run(*self.enter, "ip", *change.split())
            yield

    def environment(self, container):
        values = {
            "PATH": "/opt:/usr/bin:/usr/sbin",
            "KUBERNETES_SERVICE_HOST": GATEWAY,
            "KUBERNETES_SERVICE_PORT": "6443",
        }
        for source in container.get("envFrom", []):
            values |= secret(source["secretRef"]["name"])

        for variable in container.get("env", []):
            match variable.get("valueFrom"):
                case None:
                    value = expand(variable.get("value", ""), values)
                case {"fieldRef": {"fieldPath": "metadata.name"}}:
                    value = self.name
                case {"fieldRef": {"fieldPath": "spec.nodeName"}}:
                    value = api(self.path)["spec"]["nodeName"]
                case {"secretKeyRef": source}:
                    value = secret(source["name"]).get(source["key"])
                case {"configMapKeyRef": source}:
                    value = (api(f"{CORE}/configmaps/{source['name']}") or {}).get("data", {}).get(source["key"])
            if value is None:
                assert source.get("optional"), variable
            else:
                values[variable["name"]] = value
        return values

    def volume(self, name):
        directory, files = self.kubelets.dir / f"volume-{self.number}-{name}", {}
        match next(volume for volume in self.spec["volumes"] if volume["name"] == name):
            case {"persistentVolumeClaim": {"claimName": claim}}:
                directory = self.kubelets.dir / api(f"{CORE}/persistentvolumeclaims/{claim}")["metadata"]["uid"]
            case {"secret": {"secretName": source}}:
                files = secret(source)
            case {"projected": _}:
                token = api(f"{CORE}/serviceaccounts/{self.spec['serviceAccountName']}/token", "POST", {"spec": {}})
                authority = (self.kubelets.dir / "certs/apiserver.crt").read_text()
                files = {"token": token["status"]["token"], "namespace": "default", "ca.crt": authority}

        directory.mkdir(exist_ok=True)
        os.chown(directory, 0, self.spec["securityContext"]["fsGroup"])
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
        mounts |= {"/opt/quorate": BINARY, "/etc/hosts": self.kubelets.dir / "hosts"}
        mounts |= {mount["mountPath"]: self.volume(mount["name"]) for mount in container["volumeMounts"]}
        script = []
        for path, source in mounts.items():
            (target := self.root / path[1:]).parent.mkdir(parents=True, exist_ok=True)
            target.mkdir(exist_ok=True) if os.path.isdir(source) else target.touch()
            script.append(shlex.join(["mount", "--rbind", str(source), str(target)]))
        (self.root / "etc/nsswitch.conf").write_text("hosts: files\n")

        user = "{runAsUser}:{runAsGroup}".format(**self.spec["securityContext"])
        script.append(f'exec chroot --userspec={user} {self.root} env --chdir={container.get("workingDir", "/")} "$@"')
        values = self.environment(container)
        words = [expand(word, values) for word in container.get("command", ["quorate"]) + container["args"]]
        with open(self.kubelets.dir / f"{self.name}.log", "a") as log:
            command = [*self.enter, "unshare", "--mount", "sh", "-c", " && ".join(script), "sh", *words]
            return subprocess.Popen(command, env=values, stdout=log, stderr=log)

    def run_container(self, container):
        """Returns its exit status."""
        with self.start_container(container) as process:
            try:
                self.probe_while_running(container, process)
                if self.is_deleted:
                    process.terminate()
                    process.wait(self.spec["terminationGracePeriodSeconds"])
            finally:
                process.kill()
        return process.returncode

    def probe_while_running(self, container, process):
        due, failures, is_ready = {}, {}, False
        while self.lasts() and process.poll() is None and self.name not in self.kubelets.broken:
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
            self.report("Running", is_ready)

    def passes(self, probe):
        url = "{scheme}://{ip}:{port}{path}".format(ip=self.ip, **probe["httpGet"]).lower()
        with contextlib.suppress(OSError), OPENER.open(url, timeout=probe["timeoutSeconds"]):
            return True


def expand(text, values):
    return re.sub(r"\$\((\w+)\)", lambda name: values.get(name[1], name[0]), text)
