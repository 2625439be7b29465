"""Runs Prometheus with the files in deploy/monitoring."""

import json
import time
import urllib.parse

import yaml

from common import DEPLOY, TOKEN, Case, get, run

FILES = DEPLOY / "monitoring"
RULES = yaml.safe_load((FILES / "alerts.yml").read_text())["groups"][0]["rules"]


class Watched(Case):
    """Prometheus runs on the last machine."""

    def start_prometheus(self, hosts):
        targets = json.dumps([f"{host}:8001" for host in hosts])
        settings = (FILES / "prometheus.yml").read_text().replace('["db1:8001", "db2:8001", "db3:8001"]', targets)
        (self.dir / "prometheus.yml").write_text(settings.replace("10s", "1s"))
        (self.dir / "alerts.yml").write_text((FILES / "alerts.yml").read_text())
        (self.dir / "admin-token").write_text(f"{TOKEN}\n")
        run("promtool", "check", "config", self.dir / "prometheus.yml")

        flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]
        self.spawn("prometheus", "prometheus", *flags, f"--web.listen-address={self.hosts[4]}:9090")
        self.scraped = hosts

    def wait_scraped(self):
        """Waits until Prometheus has the present values of all members, with which it can compare later ones."""
        fresh = f"timestamp(quorate_raft_term) > {time.time()}"
        self.wait("all members are scraped", lambda: len(self.query(fresh)) == len(self.scraped))

    def query(self, text):
        return get(f"http://{self.hosts[4]}:9090/api/v1/query?query={urllib.parse.quote(text)}")["data"]["result"]

    def alerts(self):
        return {series["metric"]["alertname"] for series in self.query("ALERTS")}
