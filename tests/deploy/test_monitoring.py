"""Runs the alerts and the queries of the Grafana dashboard in a Prometheus that scrapes a group."""

import json
import re

import yaml
from prometheus import FILES, RULES, Watched

from common import ROOT, TOKEN, get, run


class Monitoring(Watched):
    def labels(self, text, label):
        return {series["metric"][label] for series in self.query(text)}

    def test_alerts_fire_only_when_an_operator_must_act(self):
        """For conditions that take too long with real members. A case has series, and whether its alert fires."""
        day, shop = 86400, '{tenant="shop"}'

        def certificate(start, expiry):
            names = ["quorate_certificate_start_time_seconds", "quorate_certificate_expiry_time_seconds"]
            return dict(zip(names, [f"{start}x60", f"{expiry}x60"], strict=True))

        def tenant(**figures):
            return {f"quorate_tenant_{name}{shop}": f"{value}x60" for name, value in figures.items()}

        def flash(**figures):
            return {f"quorate_flash_{name}": f"{value}x60" for name, value in figures.items()}

        def memory(**figures):
            return {f"quorate_memory_{name}_bytes": f"{value}x60" for name, value in figures.items()}

        def process(resident, **figures):
            return {"process_resident_memory_bytes": resident} | memory(**figures)

        def archive(size, limit):
            return {f"quorate_archive_bytes{shop}": f"{size}x60", f"quorate_archive_limit_bytes{shop}": f"{limit}x60"}

        def checks(scope, differences, undecided):
            names = [f"quorate_{scope}check_differences_total", f"quorate_{scope}checks_undecided_total"]
            return dict(zip(names, [differences, undecided], strict=True))

        def witness(size):
            return {f"quorate_witness_log_bytes{shop}": size, f"quorate_witness_log_limit_bytes{shop}": "100x60"}

        def quota(data, limit, evicts, **others):
            return tenant(data_bytes=data, quota_bytes=limit, can_evict=evicts, **others)

        step, pending = f"quorate_tenant_resharding_step_seconds{shop}", f"quorate_shard_placement_pending{shop}"
        connected, tombstones = 'quorate_site_peer_connected{peer="us"}', f"quorate_site_tombstones{shop}"
        repairs = "quorate_replica_repairs_total"
        lag = 'quorate_index_lag_seconds{tenant="shop",index="items"}'
        cases = [
            ("QuorateMemoryNearLimit", memory(counted=95, limit=100, data_limit=100), True),
            ("QuorateMemoryNearLimit", memory(counted=95, limit=0, data_limit=100), True),
            ("QuorateMemoryNearLimit", memory(counted=85, limit=0, data_limit=100), False),
            ("QuorateMemoryNearLimit", memory(counted=95, limit=0, data_limit=0), False),
            ("QuorateMemoryNearLimit", memory(counted=95, limit=100), True),
            ("QuorateProcessNearLimit", process("95x60", process_limit=100), True),
            ("QuorateProcessNearLimit", process("85x60", process_limit=100), False),
            ("QuorateProcessNearLimit", process("85x37 95x22", process_limit=100), False),
            ("QuorateProcessNearLimit", process("95x60", process_limit=0), False),
            ("QuorateProcessNearLimit", process("95x60"), False),
            ("QuorateMemoryBeyondFloor", {"quorate_memory_beyond_floor_bytes": "0x30 400000000x30"}, True),
            ("QuorateMemoryBeyondFloor", {"quorate_memory_beyond_floor_bytes": "0x38 400000000x22"}, False),
            # Members before 0.7.0 have only the metrics without labels.
            ("QuorateDataDiffers", checks("", differences="0x60", undecided="0x30 1x30"), True),
            ("QuorateDataDiffers", checks("", differences="0x30 1x30", undecided="0x60"), True),
            ("QuorateDataDiffers", checks("shard_", differences="0x60", undecided="0x30 1x30"), True),
            ("QuorateDataDiffers", checks("shard_", differences="0x60", undecided="0x60"), False),
            ("QuorateCheckpointFails", {"quorate_checkpoint_failures_total": "0x30 1x30"}, True),
            ("QuorateCommandPanicked", {"quorate_panics_total": "0x30 1x30"}, True),
            ("QuorateLinkStopped", {"quorate_link_stopped": "0x30 1x30"}, True),
            ("QuorateLinkStopped", {"quorate_link_age_seconds": "0+60x60"}, True),
            ("QuorateLinkStopped", tenant(link_age_seconds=61), True),
            ("QuorateLinkStopped", tenant(link_age_seconds=10), False),
            ("QuorateBackupTooOld", {"quorate_backup_due_time_seconds": "60x60"}, True),
            ("QuorateBackupTooOld", {"quorate_backup_due_time_seconds": "1200x60"}, False),
            ("QuorateBackupTooOld", {"quorate_backup_due_time_seconds": "0x60"}, False),
            ("QuorateReplicaRepaired", {repairs: "0x30 1x30"}, True),
            ("QuorateReplicaRepaired", {repairs: "1x60"}, True),
            ("QuorateReplicaRepaired", {repairs: "0x60"}, False),
            ("QuorateDamagePersists", {"quorate_replicas_damaged": "0x20 1x40"}, True),
            ("QuorateDamagePersists", {"quorate_replicas_damaged": "0x30 1x30"}, False),
            ("QuorateDamagePersists", {repairs: "0x5 1x5 2x5 3x45"}, True),
            ("QuorateDamagePersists", {repairs: "0x5 1x5 2x50"}, False),
            ("QuorateWitnessLogGrows", witness("30x60"), True),
            ("QuorateWitnessLogGrows", witness("20x60"), False),
            ("QuorateWitnessLogGrows", witness("0x39 30x20"), False),
            ("QuorateWitnessLogGrows", witness("100x60"), False),
            ("QuorateWitnessLogFull", witness("0x39 100x20"), True),
            ("QuorateWitnessLogFull", witness("99x60"), False),
            ("QuorateReadReplicaMissing", {f"quorate_shard_read_replicas_missing{shop}": "1x60"}, True),
            ("QuorateReadReplicaMissing", {f"quorate_shard_read_replicas_missing{shop}": "0x20 1x40"}, False),
            ("QuorateArchiveNearLimit", archive(85, 100), True),
            ("QuorateArchiveNearLimit", archive(75, 100), False),
            ("QuorateSiteUnreachable", {connected: "1x30 0x30"}, True),
            ("QuorateSiteUnreachable", {connected: "1x37 0x22"}, False),
            ("QuorateSiteTombstones", {tombstones: "0+10000x60"}, True),
            ("QuorateSiteTombstones", {tombstones: "0x30 900000x30"}, False),
            ("QuorateSiteRolledBack", {f"quorate_site_rolled_back{shop}": "0x38 1x21"}, True),
            ("QuorateSiteClockSkew", {'quorate_site_peer_clock_skew_seconds{peer="us"}': "-3600x60"}, True),
            ("QuorateSiteClockSkew", {'quorate_site_peer_clock_skew_seconds{peer="us"}': "2x60"}, False),
            ("QuorateSiteRemoved", {f"quorate_site_removed{shop}": "1x60"}, True),
            ("QuorateTenantNearQuota", quota(95, 100, 0), True),
            ("QuorateTenantNearQuota", quota(85, 100, 0), False),
            ("QuorateTenantNearQuota", quota(100, 100, 1), False),
            ("QuorateTenantNearQuota", quota(95, 0, 0), False),
            ("QuorateTenantNearQuota", quota(5, 100, 0, stored_bytes=95, enforced=1), True),
            ("QuorateTenantNearQuota", quota(5, 100, 0, stored_bytes=95, enforced=0), False),
            ("QuorateTenantNearLocalLimit", tenant(local_bytes=74, local_limit_bytes=100, enforced=1), True),
            ("QuorateTenantNearLocalLimit", tenant(local_bytes=65, local_limit_bytes=100, enforced=1), False),
            ("QuorateTenantNearLocalLimit", tenant(local_bytes=95, local_limit_bytes=100, enforced=0), False),
            ("QuorateTenantNearLocalLimit", tenant(local_bytes=95, local_limit_bytes=0, enforced=1), False),
            ("QuorateIndexesNearLimit", tenant(index_bytes=95, index_limit_bytes=100, index_can_evict=0), True),
            ("QuorateIndexesNearLimit", tenant(index_bytes=85, index_limit_bytes=100, index_can_evict=0), False),
            ("QuorateIndexesNearLimit", tenant(index_bytes=95, index_limit_bytes=100, index_can_evict=1), False),
            ("QuorateIndexesNearLimit", tenant(index_bytes=95, index_limit_bytes=0, index_can_evict=0), False),
            ("QuorateIndexBehind", tenant(index_paused=1), True),
            ("QuorateIndexBehind", tenant(index_paused=0), False),
            ("QuorateIndexBehind", {lag: "0x30 9x30"}, True),
            ("QuorateIndexBehind", {lag: "0x38 9x22"}, False),
            ("QuorateFlashRamTooSmall", tenant(flash_index_bytes=80, flash_budget_bytes=100), True),
            ("QuorateFlashRamTooSmall", tenant(flash_index_bytes=70, flash_budget_bytes=100), False),
            ("QuorateFlashRamTooSmall", tenant(flash_index_bytes=80, flash_budget_bytes=0), False),
            ("QuorateFlashFull", flash(failing=1, counted_bytes=5, limit_bytes=100), True),
            ("QuorateFlashFull", flash(failing=0, counted_bytes=95, limit_bytes=100), True),
            ("QuorateFlashFull", flash(failing=0, counted_bytes=85, limit_bytes=100), False),
            ("QuorateFlashFull", flash(failing=0, counted_bytes=95, limit_bytes=0), False),
            ("QuorateReshardingStuck", {step: "0+60x60"}, True),
            ("QuorateReshardingStuck", {step: "0+60x25 0+60x25"}, False),
            ("QuoratePlacementStuck", {pending: "1x60"}, True),
            ("QuoratePlacementStuck", {pending: "1x20 0 1x40"}, False),
            ("QuorateCertificateExpires", certificate(-350 * day, 13 * day), True),
            ("QuorateCertificateExpires", certificate(-350 * day, 15 * day), False),
            ("QuorateCertificateExpires", certificate(-350 * day, 60), True),
            ("QuorateCertificateExpires", certificate(-day, day), False),
            ("QuorateCertificateExpires", certificate(0, 0), False),
        ]
        tests = []
        for alert, series, fires in cases:
            expr = f'count(ALERTS{{alertname="{alert}",alertstate="firing"}})'
            check = {"expr": expr, "eval_time": "40m", "exp_samples": [{"value": 1}] if fires else []}
            inputs = [{"series": name, "values": values} for name, values in series.items()]
            tests.append({"name": str(series), "interval": "1m", "input_series": inputs, "promql_expr_test": [check]})
        (self.dir / "tests.yml").write_text(yaml.safe_dump({"rule_files": [str(FILES / "alerts.yml")], "tests": tests}))
        run("promtool", "test", "rules", self.dir / "tests.yml")

    def test_each_alert_has_an_entry_in_the_runbook(self):
        entries = re.findall(r"^## (\w+)$", (ROOT / "docs/runbook.md").read_text(), re.M)
        self.assertEqual(entries, [rule["alert"] for rule in RULES])

    def test_queries_and_rules_find_their_metrics(self):
        for host in self.hosts[:3]:
            flags = ["--zone", host, "--maxmemory", "4gb", "--backup-dir", "backups", "--backup-interval", "10s"]
            self.serve(host, "--admin-token", TOKEN, *flags)
        self.healthy()
        self.client(self.hosts[0]).set("key", "value")
        shop = self.create_tenant("shop", maxmemory=2**20, shards=2, ram=2**26)
        shop.config_set("change-log", "yes")
        shop.mset({f"key{n}": "value" for n in range(20)})
        shop.execute_command("FT.CREATE", "items", "SCHEMA", "name", "TAG")
        shop.execute_command("EVENTSTREAM", "CREATE", "events", "PREFIX", 1, "cart:")
        self.add_site()
        self.start_prometheus(self.hosts[:3])

        board = json.loads((FILES / "grafana.json").read_text().replace("$group", "main"))
        selector = re.fullmatch(r"label_values\((.*), tenant\)", board["templating"]["list"][2]["query"])[1]
        self.wait("the selector lists no shard", lambda: self.labels(selector, "tenant") == {"default", "shop"})
        keys = next(panel for panel in board["panels"] if panel["title"] == "Keys")["targets"][0]["expr"]
        for tenants, count in [("default|shop", "21"), ("shop", "20")]:
            text = f"{keys.replace('$tenant', tenants)} == {count}"
            self.wait(text, lambda text=text: self.query(text))
        queries = [target["expr"] for panel in board["panels"] for target in panel.get("targets", [])]
        queries = [text.replace("$tenant", "shop").replace("$__rate_interval", "1m") for text in queries]
        # This cluster has no witness and no read replica. test_alerts.py raises their alerts.
        names = [name for rule in RULES for name in re.findall(r"quorate_\w+", rule["expr"])]
        for text in queries + [name for name in names if not re.search("witness|read_replicas", name)]:
            self.wait(f"{text} has a result", lambda text=text: self.query(text))
        # These depend on the load of this machine.
        self.wait("no alert is left", lambda: self.alerts() <= {"QuorateSlowDisk", "QuorateLeaderChanges"})

        rules = get(f"http://{self.hosts[4]}:9090/api/v1/rules")["data"]["groups"][0]["rules"]
        self.assertEqual({rule["health"] for rule in rules}, {"ok"})
