"""Runs the alerts and the queries of the Grafana dashboard in a Prometheus that scrapes a group."""

import json
import re
import urllib.parse

import yaml

from common import DEPLOY, ROOT, TOKEN, Case, get, run

FILES = DEPLOY / "monitoring"
RULES = yaml.safe_load((FILES / "alerts.yml").read_text())["groups"][0]["rules"]


class Monitoring(Case):
    def start_prometheus(self):
        settings = re.sub(r"db(\d)", lambda name: self.hosts[int(name[1]) - 1], (FILES / "prometheus.yml").read_text())
        (self.dir / "prometheus.yml").write_text(settings.replace("10s", "1s"))
        (self.dir / "alerts.yml").write_text((FILES / "alerts.yml").read_text())
        (self.dir / "admin-token").write_text(f"{TOKEN}\n")
        run("promtool", "check", "config", self.dir / "prometheus.yml")
        flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]
        self.spawn("prometheus", "prometheus", *flags, f"--web.listen-address={self.hosts[4]}:9090")

    def query(self, text):
        return get(f"http://{self.hosts[4]}:9090/api/v1/query?query={urllib.parse.quote(text)}")["data"]["result"]

    def alerts(self):
        return {series["metric"]["alertname"] for series in self.query("ALERTS")}

    def test_each_alert_has_an_entry_in_the_runbook(self):
        entries = re.findall(r"^## (\w+)$", (ROOT / "docs/runbook.md").read_text(), re.M)
        self.assertEqual(entries, [rule["alert"] for rule in RULES])

    def test_queries_find_their_metrics_and_alerts_notice_failures(self):
        for host in self.hosts[:3]:
            flags = ["--zone", host, "--maxmemory", "4gb", "--backup-dir", "backups", "--backup-interval", "10s"]
            self.serve(host, "--admin-token", TOKEN, *flags)
        self.healthy()
        self.client(self.hosts[0]).set("key", "value")
        self.start_prometheus()

        panels = json.loads((FILES / "grafana.json").read_text())["panels"]
        queries = [target["expr"] for panel in panels for target in panel["targets"]]
        queries = [text.replace("$group", "main").replace("$__rate_interval", "1m") for text in queries]
        for text in queries + [name for rule in RULES for name in re.findall(r"quorate_\w+", rule["expr"])]:
            self.wait(f"{text} has a result", lambda text=text: self.query(text))
        # These depend on the load of this machine.
        self.wait("no alert is left", lambda: self.alerts() <= {"QuorateSlowDisk", "QuorateLeaderChanges"})

        self.kill(self.hosts[2])
        self.wait("a member is missed", lambda: self.alerts() >= {"QuorateMemberDown", "QuorateMemberUnreachable"})
        self.kill(self.hosts[1])
        self.wait("the leader is missed", lambda: "QuorateNoLeader" in self.alerts())
        rules = get(f"http://{self.hosts[4]}:9090/api/v1/rules")["data"]["groups"][0]["rules"]
        self.assertEqual({rule["health"] for rule in rules}, {"ok"})
