"""Runs the Helm chart against a real API server. `.ci/long cloud` provides the programs and the network."""

import json
import subprocess
import sys
import time
from pathlib import Path

import yaml
from helm_release import APPS, CHART, COMMON, JOBS, STORE, Cloud, Release, create_secret, is_ready, thorough
from kubelet import ASSIGNED_ID, IMAGES, api, secret

from common import BINARY, DEPLOY, ROOT, Case, run

LAST_RELEASE = "0.7.0"
# The chart cannot know that a member may not write there, so the pods crash.
CRASHING = "settings.dir=/nowhere"
# The identity of age that consists of 32 bytes of 0x42.
BACKUP_KEY = "AGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX"


def output(*command):
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def render(*arguments, chart=CHART):
    return [one for one in yaml.safe_load_all(output("helm", "template", "db", chart, *arguments)) if one]


def released_chart(version):
    return ROOT / f"tests/releases/{version}/chart.tgz"


def released_image(version):
    """The image of a release if RELEASE_BINARY is that release, and otherwise this build."""
    return f"quorate:{version}" if f"quorate:{version}" in IMAGES else "quorate"


def parent_chart(directory, chart, dependencies):
    """Writes a chart that depends on ours."""
    (directory / "charts").mkdir(parents=True)
    run("cp", "--recursive", "--dereference", chart, directory / "charts")
    dependencies = [{"name": "quorate", "version": "*"} | one for one in dependencies]
    description = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}
    (directory / "Chart.yaml").write_text(yaml.safe_dump(description))
    return directory


class Rendering(Case):
    def test_the_manifest_is_current_and_rendering_is_repeatable(self):
        self.assertEqual(output(DEPLOY / "kubernetes-render.sh"), (DEPLOY / "kubernetes.yaml").read_text())
        options = "--set=tls.issuerRef.name=ca,monitoring.serviceMonitor=true,monitoring.alerts=true"
        rendered = output("helm", "template", "db", CHART, options)
        self.assertEqual(output("helm", "template", "db", CHART, options), rendered)

        objects = {one["kind"]: one for one in yaml.safe_load_all(rendered)}
        self.assertEqual(objects["PrometheusRule"]["spec"], yaml.safe_load((CHART / "alerts.yml").read_text()))
        self.assertLessEqual({"Certificate", "ServiceMonitor"}, objects.keys())
        (self.dir / "all.yaml").write_text(rendered)
        run(Path(sys.executable).parent / "kubernetes-validate", "--strict", self.dir / "all.yaml")
        for wrong in ["members=0", "member=3", "resources.memory=4G", "backups.url=gs://bucket"]:
            with self.assertRaisesRegex(AssertionError, "schema"):
                run("helm", "template", CHART, "--set", wrong)

    def test_maxmemory_fits_the_limit_unless_the_values_choose_it(self):
        cases = [
            ("resources.maxmemoryPercent=auto", "4Gi", "3156mb"),
            ("resources.memory=1430Mi", "1430Mi", "1024mb"),
            ("resources.memory=2048Gi", "2048Gi", "1677601mb"),
            ("resources.memory=128Mi", "128Mi", "64mb"),
            ("resources.maxmemoryPercent=70", "4Gi", "2867mb"),
            ("resources.maxmemoryPercent=0", None, None),
            ("resources.maxmemoryPercent=null", None, None),
            ("settings.maxmemory=1gb", "4Gi", "1gb"),
        ]
        for value, limit, maxmemory in cases:
            objects = yaml.safe_load_all(output("helm", "template", "db", CHART, "--set", value))
            members = next(one for one in objects if one["kind"] == "StatefulSet")
            container = members["spec"]["template"]["spec"]["containers"][0]
            flags = dict(word.split("=", 1) for word in container["args"] if "=" in word)
            self.assertEqual(container["resources"].get("limits", {}).get("memory"), limit, value)
            self.assertEqual(flags.get("--maxmemory"), maxmemory, value)

        for wrong in ["91", "most"]:
            with self.assertRaisesRegex(AssertionError, "schema"):
                run("helm", "template", CHART, "--set", f"resources.maxmemoryPercent={wrong}")

    def test_a_witness_gets_its_own_resources_and_no_backups(self):
        values = ["members=2", "witness.enabled=true", "witness.nodeSelector.place=third", "learners=2"]
        values += ["placement.nodeSelector.place=main", "backups.url=s3://bucket/db", "settings.maxmemory=2gb"]
        sets = {
            one["metadata"]["name"]: one for one in render(f"--set={','.join(values)}") if "Stateful" in one["kind"]
        }
        for name, replicas, place, memory, flags in [
            ("db", 2, "main", "4Gi", (None, "2gb", "s3://bucket/db")),
            ("db-witness", 1, "third", "512Mi", ("witness", "289mb", None)),
            ("db-learner", 2, "main", "4Gi", ("learner", "2gb", "s3://bucket/db")),
        ]:
            pod = sets[name]["spec"]["template"]["spec"]
            (container,) = pod["containers"]
            given = dict(word.split("=", 1) for word in container["args"] if "=" in word)
            self.assertEqual(tuple(map(given.get, ["--join-as", "--maxmemory", "--backup-dir"])), flags)
            found = sets[name]["spec"]["replicas"], pod["nodeSelector"], container["resources"]["limits"]["memory"]
            self.assertEqual(found, (replicas, {"place": place}, memory))

    def test_subcharts_can_be_disabled_and_their_names_do_not_collide(self):
        aliases = [{"alias": "cache", "condition": "cache.enabled"}, {"alias": "queue"}]
        parent = parent_chart(self.dir / "shop", CHART, aliases)
        values = "--set=global.region=eu,cache.enabled=true,cache.monitoring.alerts=true,cache.tls.issuerRef.name=ca"
        names = [(one["kind"], one["metadata"]["name"]) for one in render(values, chart=parent)]
        self.assertEqual(len(set(names)), len(names))
        for _, name in names:
            self.assertRegex(name, "db-(cache|queue)")

        self.assertEqual(render("--set=cache.enabled=false,queue.enabled=false", chart=parent), [])
        named = render("--set=cache.enabled=false,queue.fullnameOverride=jobs", chart=parent)
        self.assertNotIn("db-", json.dumps(named))

    def test_members_and_restores_get_the_options_of_the_store(self):
        values = """url=s3://bucket/db endpoint=https://s3.test stsEndpoint=https://sts.test addressingStyle=virtual
            kmsKeyId=alias/db keySecret=age caSecret=authority restore={s3://bucket/db/a.backup}"""
        objects = render(*(f"--set=backups.{value}" for value in values.split()))
        pod = next(one for one in objects if one["kind"] == "StatefulSet")["spec"]["template"]["spec"]
        secrets = {volume["name"]: volume.get("secret", {}).get("secretName") for volume in pod["volumes"]}

        for container in pod["initContainers"][-1], pod["containers"][0]:
            variables = {one["name"]: one.get("value") for one in container["env"]}
            expected = {
                "AWS_ENDPOINT_URL_S3": "https://s3.test",
                "AWS_ENDPOINT_URL_STS": "https://sts.test",
                "QUORATE_S3_ADDRESSING_STYLE": "virtual",
                "QUORATE_S3_KMS_KEY_ID": "alias/db",
            }
            self.assertLessEqual(expected.items(), variables.items())
            self.assertNotIn("AWS_ENDPOINT_URL", variables, "it would also redirect STS")
            mounted = {mount["mountPath"]: secrets.get(mount["name"]) for mount in container["volumeMounts"]}
            self.assertEqual(mounted[str(Path(variables["QUORATE_BACKUP_KEY_FILE"]).parent)], "age")
            self.assertEqual(mounted[str(Path(variables["AWS_CA_BUNDLE"]).parent)], "authority")

    def test_hook_pods_get_their_annotations_and_labels(self):
        objects = render("--set=hooks.podAnnotations.mesh=off,hooks.podLabels.team=shop,hooks.podLabels.app=other")
        pods = [one["spec"]["template"]["metadata"] for one in objects if one["kind"] == "Job"]
        self.assertEqual(pods, [{"annotations": {"mesh": "off"}, "labels": {"app": "db-hooks", "team": "shop"}}] * 2)

    def test_the_packaged_chart_names_the_published_image(self):
        package = output(DEPLOY / "package-chart.sh", "registry.test/quorate:1", self.dir).strip()
        objects = render("--set=monitoring.alerts=true", chart=package)
        pods = [one["spec"]["template"]["spec"] for one in objects if one["kind"] in ("Job", "StatefulSet")]
        self.assertEqual({pod["containers"][0]["image"] for pod in pods}, {"registry.test/quorate:1"})
        self.assertTrue(next(one for one in objects if one["kind"] == "PrometheusRule")["spec"]["groups"])

        version = run(BINARY, "--version").split()[1]
        description = yaml.safe_load(output("helm", "show", "chart", package))
        self.assertEqual((description["version"], description["appVersion"]), (version, version))


class Operations(Cloud):
    def create_certificate(self):
        certificate = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc"
        for line in [
            f"{certificate} -subj /CN=ca -keyout ca.key -out ca.crt",
            f"""{certificate} -subj /CN=db -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key
                -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:*.db.default.svc,DNS:*.copy.default.svc""",
            "kubectl create secret generic tls --from-file=tls.crt,tls.key,ca.crt",
        ]:
            run(*line.split(), cwd=self.dir)

    def test_an_installation_of_an_earlier_release_takes_the_manifest(self):
        run("kubectl", "create", "namespace", "old")
        run("kubectl", "label", "namespace", "old", "pod-security.kubernetes.io/enforce=restricted")
        apply = ["kubectl", "apply", "--namespace=old", "--filename"]
        self.assertIn("would violate", run(*apply, ROOT / "tests/releases/0.4.0/kubernetes.yaml"))
        self.assertNotIn("would violate", run(*apply, DEPLOY / "kubernetes.yaml"))

    def test_the_life_of_a_cluster(self):
        self.create_certificate()
        values = ["tls.existingSecret=tls", *STORE]
        ports = ["service.sentinel=true", "service.cluster=true"]
        db = Release(self, "db", *values, *ports, "backups.url=s3://bucket/db", "backups.interval=20s")
        db.upgrade()
        secrets, first = secret("db"), db.pods()
        shown = {pod: (member["zone"], member["maxmemory"]) for pod, member in db.voters().items()}
        self.assertEqual(shown, {f"db-{n}": (f"zone-{n}", 3156 * 2**20) for n in range(3)})
        db.create_tenant()
        db.start_writing()

        with self.rejects("lacks ca.crt"):
            db.upgrade("tls.existingSecret=mistyped")

        # Without a permit, an upgrade stops nothing.
        db.values.append("image=quorate:next")
        permit = f"members/{db.admin('members')['leader']}/permit"
        self.wait("an operator has the permit", lambda: db.admin(permit, "POST"))
        with self.fails_at("has the permit until"):
            db.upgrade()
        self.assertEqual(db.pods(), first)
        self.wait("the permit is free", lambda: db.admin(permit, "DELETE"))

        # While a pod is not ready, it replaces only that one.
        self.kubelets.broken.add("db-1")
        self.wait("db-1 is not ready", lambda: not is_ready(db.list("pods")["db-1"]))
        with self.fails_at("db-1 is not ready"):
            db.upgrade()
        with self.rejects("gave up, and stops no further member"):
            db.upgrade("upgrade.timeoutSeconds=3")
        self.assertEqual([name for name, uid in db.pods().items() if uid == first[name]], ["db-0", "db-2"])
        self.kubelets.broken.clear()
        db.upgrade()
        upgraded = db.pods()
        self.assertFalse(upgraded.items() & first.items())

        db.upgrade("members=5")
        db.assert_healthy(5)
        self.wait("a new member has a replica", lambda: any(m["replicas"] for m in db.admin("shards")["members"][3:]))
        db.upgrade()
        db.assert_healthy(3)
        self.assertEqual((db.pods(), secret("db")), (upgraded, secrets))

        run("kubectl", "delete", "--wait=false", "persistentvolumeclaim/data-db-0", "pod/db-0")
        self.wait("it is a new member", lambda: db.voters().get("db-0", {}).get("id", 0) > 5)
        db.assert_healthy(3)
        db.stop_writing()

        def backups():
            listed = json.loads(run(BINARY, "backup", "list", "--json", "s3://bucket/db", env=self.store))["backups"]
            return [backup["file"] for backup in listed if backup["taken_ms"] > written_ms]

        # One may have begun before the last write.
        written_ms = time.time() * 1000
        *_, last = self.wait("the store has all writes", lambda: backups()[1:])
        db.uninstall()
        copy = Release(self, "copy", *values)
        copy.upgrade(f"backups.restore={{{last}}}")
        copy.login = db.login
        copy.assert_has(db.acknowledged)

    def test_a_witness_and_learners_come_and_go(self):
        db = Release(self, "roles", "members=2")
        db.upgrade("witness.enabled=true")
        db.start_writing()
        db.assert_healthy(members=2, witnesses=1)
        self.assertEqual(db.admin("members")["witnesses"], [db.voters()["roles-witness-0"]["id"]])

        # Each pod restarts with a permit.
        first = db.pods()
        db.upgrade("witness.enabled=true", "learners=1", "podAnnotations.restart=now")
        db.assert_healthy(members=2, witnesses=1, learners=1)
        self.assertFalse(first.items() & db.pods().items())

        db.upgrade("members=3", "podAnnotations.restart=now")
        db.assert_healthy(members=3)

        # The way from three copies to two, as docs/kubernetes.md has it.
        db.stop_writing()
        db.acknowledged.clear()
        db.create_tenant()
        db.start_writing()
        db.upgrade("members=3", "witness.enabled=true", "podAnnotations.restart=now")
        self.wait("the tenant is changed", lambda: db.admin("tenants/shop", "PATCH", {"replicas": 2}))
        db.upgrade("witness.enabled=true", "podAnnotations.restart=now")
        db.assert_healthy(members=2, witnesses=1)

    def test_a_release_leaves_another_alone_that_has_the_name_of_its_learners(self):
        other = Release(self, "twin-learner", "members=1")
        other.upgrade()
        before = other.state()
        Release(self, "twin", "members=1").upgrade()
        self.assertEqual(other.state(), before)

    def test_a_restore_needs_empty_volumes_and_never_creates_a_second_cluster(self):
        db = Release(self, "restored", *STORE)
        db.upgrade()
        db.call("SET", "key", "key")
        restore = f"backups.restore={{{db.back_up('s3://bucket/restored')}}}"
        db.call("FLUSHALL")
        with self.rejects("only a new release can restore a backup; nothing was changed"):
            db.upgrade(restore)

        db.uninstall()
        with self.rejects("has left the claims data-restored-0, data-restored-1, data-restored-2; nothing was changed"):
            db.upgrade(restore)
        run("kubectl", "delete", "persistentvolumeclaim", "data-restored-0")
        with self.rejects("has left the claims data-restored-1, data-restored-2; nothing was changed"):
            db.upgrade(restore)
        with self.rejects("Install with members=3"):
            db.upgrade("members=1")
        self.assertEqual(db.pods(), {})

        # Nor may an upgrade drop the pods with the data while they cannot start.
        self.kubelets.broken = {"restored-1", "restored-2"}
        db.upgrade(flags=["--no-hooks"])
        with self.rejects("Install with members=3"):
            db.upgrade("members=1")
        db.uninstall()
        self.kubelets.reset()
        run("kubectl", "delete", "persistentvolumeclaim", "data-restored-0", "--ignore-not-found")

        # The first pod protects the cluster, too. The hooks then let it join.
        db.upgrade(restore, flags=["--no-hooks"])
        log = self.dir / "restored-0.log"
        self.wait("the first pod refuses", lambda: "a restore would create a second one" in log.read_text())
        db.upgrade()
        db.assert_healthy()

        # Follow the advice, at first with a mistake.
        db.uninstall()
        db.delete_volumes()
        db.forget_clusters()
        with self.fails_at("restored-0 is not ready: .*s3://bucket/mistyped"):
            db.upgrade("backups.restore={s3://bucket/mistyped}")
        db.upgrade(restore)
        db.assert_healthy()
        db.assert_has([b"key"])

        # The value may stay, but not change.
        db.upgrade(restore)
        with self.rejects("only a new release can restore a backup"):
            db.upgrade("backups.restore={s3://bucket/another}")

    def test_the_corrected_command_repairs_a_failed_installation(self):
        db = Release(self, "failed")
        with self.rejects("failed pre-install"):
            db.upgrade("image=mistyped", flags=["--timeout=3s"])
        self.assertEqual(secret("failed"), {})

        # Six pods find only five nodes, so no cluster forms.
        with self.fails_at("waiting: cannot reach .*failed-5"):
            db.upgrade("members=6")
        self.wait("a pod waits for the others", lambda: "waiting for" in (self.dir / "failed-0.log").read_text())
        db.upgrade()
        db.assert_healthy()

    @thorough
    def test_an_installation_whose_pods_crash_says_why_and_can_be_corrected(self):
        db = Release(self, "crashed", "members=1", CRASHING)
        with self.fails_at("crashed-0 is not ready: .*/nowhere"):
            db.upgrade()
        db.values.remove(CRASHING)
        db.upgrade()
        db.assert_healthy(1)

    def test_a_rejected_change_removes_no_member(self):
        db = Release(self, "shrunk", "members=5")
        db.upgrade()
        db.create_tenant()
        db.start_writing()
        before = db.state()

        for wrong, words in [
            (["members=3", "storage.size=20Gi"], "Kubernetes would reject the change: StatefulSet"),
            (["members=3", "service.annotations.not a name=x"], "Kubernetes would reject the change: Service"),
            (["members=3", "settings.maxmemory-polcy=allkeys-lru"], "a similar argument exists: .*maxmemory-policy"),
            (["members=3", "existingSecret=mistyped"], "Secret does not exist"),
            (["members=2"], "has 3 replicas, but only 2 other members could hold them; no member was removed"),
        ]:
            with self.rejects(words):
                db.upgrade(*wrong)
            self.assertEqual(db.state(), before, wrong)
        self.assertIsNone(api("/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles/shrunk-dry-run"))
        db.assert_healthy(5)

        # If the rejection comes late, the members have left, but their volumes stay, and a rollback replaces them.
        with self.rejects("updates to statefulset spec"):
            db.upgrade("members=3", "storage.size=20Gi", "upgrade.dryRun=false")
        self.assertEqual(db.volumes(), before[2])
        db.rollback(1)
        db.assert_healthy(5)

    @thorough
    def test_broken_pods_do_not_block_their_correction(self):
        db = Release(self, "grown")
        db.upgrade()
        db.start_writing()
        before = db.state()
        for wrong, words in [
            ("settings.maxclient=5", "unexpected argument '--maxclient'"),
            ("settings.maxclients=many", "maxclients"),
            ("settings.databases=32", "keeps the number of databases"),
            ("tls.existingSecret=missing", "cannot turn TLS on or off"),
            ("ipv6=true", "Set ipv6=false"),
        ]:
            with self.rejects(words):
                db.upgrade("members=5", wrong)
            self.assertEqual(db.state(), before, wrong)

        with self.fails_at("is not ready: .*/nowhere"):
            db.upgrade("members=5", CRASHING)
        # Kubernetes always evicts a pod that is still pending.
        self.wait(
            "all pods run", lambda: [pod["status"]["phase"] for pod in db.list("pods").values()] == ["Running"] * 5
        )
        db.upgrade("members=5")
        db.assert_healthy(5)

    @thorough
    def test_a_rollback_repairs_a_growth_that_has_cost_the_majority(self):
        db = Release(self, "leaderless")
        db.upgrade()
        db.start_writing()
        with self.fails_at("is not ready: .*/nowhere"):
            db.upgrade("members=5", CRASHING)
        run("kubectl", "delete", "pods", "--selector=app=leaderless")
        self.wait("no pod is ready", lambda: not api(f"{APPS}/statefulsets/leaderless")["status"].get("readyReplicas"))

        with self.rejects("Repair the cluster with members=5"):
            db.upgrade("members=1")
        db.rollback(1)
        db.assert_healthy(3)

    def test_replicated_settings_follow_the_values(self):
        db = Release(self, "settings", "members=1", "upgrade.allowDowntime=true", *STORE)
        db.upgrade()
        db.call("CONFIG SET", "lfu-log-factor", 3)
        changed = ["settings.change-log=yes", "settings.maxmemory-policy=allkeys-lru"]
        db.upgrade(*changed)
        self.assertEqual((db.setting("change-log"), db.setting("maxmemory-policy")), ("yes", "allkeys-lru"))

        # Only a change of the values overrides an operator.
        db.call("CONFIG SET", "maxmemory-policy", "volatile-lru")
        db.upgrade(*changed)
        self.assertEqual(db.setting("maxmemory-policy"), "volatile-lru")
        db.rollback(1)
        found = [db.setting(name) for name in ["change-log", "maxmemory-policy", "lfu-log-factor"]]
        self.assertEqual(found, ["no", "noeviction", "3"])

    def test_with_a_url_a_restore_has_the_writes_after_the_backup(self):
        db = Release(self, "archived", "members=1", "backups.url=s3://bucket/archived", *STORE)
        db.upgrade()
        self.assertEqual(db.setting("change-log"), "yes")
        db.call("SET", "early", "early")

        def backups():
            listed = json.loads(run(BINARY, "backup", "list", "--json", "s3://bucket/archived", env=self.store))
            return [backup["file"] for backup in listed["backups"]]

        db.admin("backup", "POST")
        backup = self.wait("the store has a backup", backups)[-1]
        db.call("SET", "late", "late")

        def has_both_keys():
            folders = [path.name for path in (self.dir / "store/bucket/archived").glob("*-changes")]
            arguments = [backup, *(f"--changes=s3://bucket/archived/{name}" for name in folders)]
            command = [BINARY, "restore", *arguments, "--dir", self.dir / f"trial-{time.time_ns()}"]
            done = subprocess.run(command, env=self.store, capture_output=True, text=True)
            return "with 2 keys" in done.stdout and arguments

        arguments = self.wait("the archive has the last write", has_both_keys)
        copy = Release(self, "replayed", "members=1", *STORE)
        copy.upgrade(f"backups.restore={{{','.join(arguments)}}}")
        copy.assert_has([b"early", b"late"])

    @thorough
    def test_an_encrypted_backup_restores_only_with_the_secret_of_its_key(self):
        create_secret("age", {"key": BACKUP_KEY})
        db = Release(
            self, "encrypted", "members=1", "backups.url=s3://bucket/encrypted", "backups.keySecret=age", *STORE
        )
        db.upgrade()

        def backups():
            return {path.name for path in (self.dir / "store/bucket/encrypted").glob("*.backup")}

        def next_backup():
            earlier = backups()
            # Without a new entry, two backups in the same second would have the same name.
            db.call("SET", "key", "key")
            db.admin("backup", "POST")
            return max(self.wait("the store has another backup", lambda: backups() - earlier))

        # The first may have begun before the write.
        next_backup()
        last = next_backup()
        copy = Release(self, "decrypted", "members=1", f"backups.restore={{s3://bucket/encrypted/{last}}}", *STORE)
        with self.fails_at("decrypted-0 is not ready: .*is encrypted"):
            copy.upgrade()
        copy.upgrade("backups.keySecret=age")
        copy.assert_has([b"key"])

    @thorough
    def test_the_last_release_takes_this_chart_and_this_image_in_either_order(self):
        old_chart, old_image = released_chart(LAST_RELEASE), released_image(LAST_RELEASE)
        for name, chart, image in [("chart-first", CHART, old_image), ("image-first", old_chart, "quorate:next")]:
            db = Release(self, name, f"image={old_image}")
            db.chart = old_chart
            db.upgrade()
            db.start_writing()

            db.values, db.chart = [], chart
            db.upgrade(f"image={image}", flags=["--reuse-values"])
            db.chart = CHART
            db.upgrade("image=quorate:next", flags=["--reuse-values"])
            db.assert_healthy()
            db.remove()

    @thorough
    def test_a_subchart_of_0_5_0_keeps_its_name_and_its_values(self):
        old_image = released_image("0.5.0")
        values = [*COMMON, *STORE, "backups.url=s3://bucket/former", f"image={old_image}"]
        db = Release(self, "former")
        db.values = [f"quorate.{value}" for value in values]
        db.chart = parent_chart(self.dir / "old-parent", released_chart("0.5.0"), [{}])
        db.upgrade()
        db.start_writing()
        volumes, secrets = db.volumes(), secret("former")

        # Helm then takes none of the new defaults. The image stays, too.
        db.values, db.chart = [], parent_chart(self.dir / "new-parent", CHART, [{}])
        db.upgrade(flags=["--reuse-values"])
        db.assert_healthy()
        if old_image != "quorate":
            with self.rejects("Version 0.5 would ignore backups.keySecret"):
                db.upgrade("quorate.backups.keySecret=age", flags=["--reuse-values"])
        changes = ["quorate.image=quorate:next", "quorate.settings.maxmemory-policy=allkeys-lru"]
        db.upgrade(*changes, flags=["--reuse-values"])
        db.assert_healthy()
        self.assertEqual((db.volumes(), secret("former")), (volumes, secrets))
        self.assertEqual((db.setting("change-log"), db.setting("maxmemory-policy")), ("no", "allkeys-lru"))
        db.upgrade("quorate.settings.change-log=yes", flags=["--reuse-values"])
        self.assertEqual(db.setting("change-log"), "yes")

        # Without the StatefulSet, Helm cannot know the name.
        db.uninstall()
        with self.rejects("To use their data, set fullnameOverride=former"):
            db.upgrade()

    @thorough
    def test_the_chart_of_0_5_0_works_with_this_image(self):
        db = Release(self, "legacy", "members=2", "upgrade.allowDowntime=true")
        db.chart = released_chart("0.5.0")
        db.upgrade()
        db.start_writing()
        db.upgrade("members=1", "image=quorate:next")
        db.assert_healthy(1)

    @thorough
    def test_with_ipv6_and_an_assigned_user_an_upgrade_survives_the_eviction_of_its_hook(self):
        self.kubelets.has_ipv6 = True
        db = Release(self, "six", "fixedUser=false")
        with self.rejects("Set ipv6=true"):
            db.upgrade()
        db.values.append("ipv6=true")
        db.upgrade()
        db.start_writing()
        self.assertEqual((self.dir / db.volumes()["data-six-0"] / "quorate").stat().st_uid, ASSIGNED_ID)

        evicted = []

        def evict_once(pod, line):
            if line.startswith("evicted") and not evicted:
                evicted.append(pod.name)
                eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
                api(f"{pod.path}/eviction", "POST", eviction)

        self.kubelets.on_output = evict_once
        db.upgrade("image=quorate:next")
        db.assert_healthy()

        # The next pod of the Job has released the permit, and not waited until it expires.
        logs = [log.read_text() for log in self.dir.glob("six-roll-*.log") if log.stem != evicted[0]]
        self.assertIn("evicted", "".join(logs))
        self.assertNotIn("has the permit until", "".join(logs))

    def sync(self, *values):
        """Applies the chart in the order of Argo CD. Returns whether its hooks have succeeded."""
        settings = [f"--set={value}" for value in [*COMMON, *values]]
        objects = [one for one in yaml.safe_load_all(output("helm", "template", "argo", CHART, *settings)) if one]

        def phase(one):
            annotations = one["metadata"].get("annotations") or {}
            of_helm = annotations.get("helm.sh/hook", "")
            mapped = "PreSync" if "pre-" in of_helm else "PostSync" if of_helm else None
            return annotations.get("argocd.argoproj.io/hook", mapped)

        def kubectl(verb, wanted, *flags):
            if chosen := [one for one in objects if phase(one) == wanted]:
                run("kubectl", verb, *flags, "--filename=-", input=yaml.safe_dump_all(chosen))

        def start(wanted):
            kubectl("delete", wanted, "--ignore-not-found", "--cascade=foreground")
            kubectl("apply", wanted, "--server-side")

        def has_succeeded(wanted):
            def outcome(name):
                conditions = api(f"{JOBS}/{name}")["status"].get("conditions", [])
                return {one["type"] for one in conditions} & {"Complete", "Failed"}

            jobs = [one["metadata"]["name"] for one in objects if one["kind"] == "Job" and phase(one) == wanted]
            return all(self.wait(f"{job} ends", lambda job=job: outcome(job)) == {"Complete"} for job in jobs)

        start("PreSync")
        if not has_succeeded("PreSync"):
            return False
        # The hooks of this phase may start before the other objects are applied.
        start("Sync")
        kubectl("apply", None, "--server-side")
        if not has_succeeded("Sync"):
            return False
        self.wait(
            "Argo CD sees it healthy", lambda: api(f"{APPS}/statefulsets/argo")["status"].get("readyReplicas") == 3
        )
        start("PostSync")
        return has_succeeded("PostSync")

    @thorough
    def test_in_the_order_of_argo_cd_a_revert_replaces_the_broken_pod(self):
        db = Release(self, "argo")
        self.assertTrue(self.sync())
        db.start_writing()
        self.fail_hook_at("is not ready: .*/nowhere")
        self.assertFalse(self.sync(CRASHING))
        self.assertTrue(self.sync())
        db.assert_healthy()
