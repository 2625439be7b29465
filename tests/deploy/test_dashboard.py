"""Uses the dashboard in Chromium. SCREENSHOTS names a directory for pictures of each step."""

import itertools
import math
import os
import re
import shutil

import redis
from playwright.sync_api import expect, sync_playwright

from common import BINARY, TIMEOUT, TOKEN, Case, run

expect.set_options(timeout=TIMEOUT * 1000)

# Returns the words of these elements that the browser has broken across lines.
BROKEN_WORDS = """(elements) => elements.flatMap((element) => {
  const texts = [...element.childNodes].filter((node) => node instanceof Text);
  return texts.flatMap((text) => [...text.data.matchAll(/\\w+/g)].filter((word) => {
    const range = new Range();
    range.setStart(text, word.index);
    range.setEnd(text, word.index + word[0].length);
    return range.getClientRects().length > 1;
  }).map((word) => word[0]));
})"""
COLOURS = "(elements) => elements.map((element) => getComputedStyle(element).color)"


class Dashboard(Case):
    def open(self, host):
        browser = self.enterContext(sync_playwright()).chromium.launch(executable_path=shutil.which("chromium"))
        self.page = browser.new_page(viewport={"width": 1200, "height": 800})
        self.page.set_default_timeout(TIMEOUT * 1000)
        self.urls, self.errors = [], []
        self.page.on("request", lambda request: self.urls.append(request.url))
        self.page.on("pageerror", lambda error: self.errors.append(error))
        # Requests to killed members fail; violations of the content security policy must not occur.
        self.page.on("console", lambda line: "Policy" in line.text and self.errors.append(line.text))
        self.page.goto(f"http://{host}:8001/")
        return self.page

    def shoot(self, name):
        if directory := os.environ.get("SCREENSHOTS"):
            self.page.screenshot(path=f"{directory}/{name}.png", full_page=True)

    def act(self, button, consequence, outcome):
        """With the keyboard alone."""
        self.page.get_by_role("button", name=button).press("Enter")
        expect(self.page.get_by_role("dialog")).to_contain_text(consequence)
        self.shoot("confirmation")
        self.page.keyboard.press("Tab")
        self.page.keyboard.press("Enter")
        expect(self.page.locator("#outcome")).to_contain_text(outcome)
        self.page.keyboard.press("Escape")

    def row(self, host):
        return self.page.get_by_role("row").filter(has_text=f"{host}:7001")

    def test_failover_and_loss_of_the_majority(self):
        for number, host in enumerate(self.hosts[:3]):
            # With this timeout, a busy machine causes no election.
            flags = ["--election-timeout-ms", "2000", "--slowlog-log-slower-than", "0"]
            self.serve(host, "--admin-token", TOKEN, "--zone", f"zone-{number}", "--backup-dir", "backups", *flags)
        members = self.healthy()
        here, successor, third = sorted(members, key=lambda host: members[host]["role"] == "leader")
        page = self.open(here)
        state = page.locator("#state")

        page.get_by_label("Admin token").fill("wrong")
        page.keyboard.press("Enter")
        expect(page.locator("#refusal")).to_have_text("The token is wrong.")
        self.shoot("login")
        page.keyboard.type(f"{TOKEN}\n")
        expect(state).to_contain_text("survives the loss of any member. It survives the loss of any zone.")

        markup = "<img src=x onerror=alert(1)>"
        self.client(successor).set(markup, "value")
        expect(page.locator("#slow")).to_contain_text(markup)
        expect(page.locator("#charts path[d*=L]").first).to_be_attached()
        self.act("Take a backup", "writes a backup to backups", "has started")
        run(BINARY, "backup", "verify", self.wait("it is written", lambda: list(self.dir.glob("backups/*.backup")))[0])
        self.act(f"Make leader: member {members[successor]['id']}", "none is lost", "is the leader")
        expect(self.row(successor).locator("[data-label=Role]")).to_have_text("leader")
        self.shoot("healthy")

        self.kill(successor)
        expect(self.row(successor)).to_contain_text("unreachable")
        expect(state).to_contain_text("The cluster stops if one more voter fails.")
        expect(page.locator("#events")).to_contain_text("became the leader")
        expect(page.locator("#events")).to_contain_text(f"lost contact with member {members[successor]['id']}")
        page.emulate_media(color_scheme="dark")
        self.shoot("failover")

        self.kill(third)
        expect(state).to_contain_text("Restart the missing members")
        expect(page.locator("#members button")).to_have_count(0)
        page.set_viewport_size({"width": 360, "height": 740})
        self.assertEqual(page.evaluate("document.documentElement.scrollWidth"), 360)
        self.shoot("no-majority")

        self.kill(here)
        expect(page.locator("#offline")).to_contain_text("does not answer")
        self.assertEqual([url for url in self.urls if TOKEN in url or not url.startswith(f"http://{here}:8001/")], [])
        self.assertEqual(self.errors, [])

    def test_memory_against_the_limit(self):
        here, without_maxmemory, third = self.hosts[:3]
        for host in self.hosts[:3]:
            self.serve(host, "--memory-limit", "650mb", "--maxmemory", "0" if host == without_maxmemory else "325mb")
        members = self.healthy()
        page = self.open(here)

        meter = self.row(here).get_by_role("meter", name="Resident memory")
        expect(meter).to_have_attribute("aria-valuetext", re.compile(r"^[\d.]+ MB of 650 MB; maxmemory 325 MB$"))
        expect(meter.locator(".mark")).to_have_attribute("d", "M50 0V2")
        expect(self.row(without_maxmemory)).to_contain_text("data limit 400 MB")

        # One member seems nearly full, and one seems to run 0.5.0.
        overview = self.request("GET", "overview")
        activities = {report["status"]["id"]: report["activity"] for report in overview["reports"]}
        activities[members[here]["id"]]["process"]["resident_bytes"] = 611 * 2**20
        older = activities[members[third]["id"]]
        del older["process"]
        older["samples"] = [{"at_ms": overview["now_ms"], "commands": 0, "writes": 0, "write_us": 0, "memory": 2**27}]
        page.route("**/v1/overview*", lambda route: route.fulfill(json=overview))

        expect(meter).to_have_attribute("aria-valuenow", "94")
        expect(meter).to_contain_text("611 MB of 650 MB, near the limit")
        expect(self.row(third)).to_contain_text("128 MB allocated")
        expect(self.row(third).get_by_role("meter")).to_have_count(0)
        self.shoot("memory")

        page.emulate_media(color_scheme="dark")
        for width in [960, 360]:
            page.set_viewport_size({"width": width, "height": 740})
            self.shoot(f"memory-{width}")
            self.assertEqual(page.evaluate("document.documentElement.scrollWidth"), width)
        self.assertEqual(self.errors, [])

    def test_membership_and_download_without_a_token(self):
        here, learner = self.hosts[0], self.hosts[3]
        for host in self.hosts[:3]:
            self.serve(host, "--election-timeout-ms", "2000")
        self.healthy()
        self.serve(learner, "--election-timeout-ms", "2000", "--join", f"{here}:8001", "--join-as", "learner")
        page = self.open(here)
        expect(self.row(learner).locator("[data-label=Health]")).to_have_text("ok")

        page.get_by_role("button", name="Remove: member 4").press("Enter")
        page.keyboard.press("Enter")
        expect(page.get_by_role("dialog")).to_be_hidden()
        self.act("Promote: member 4", "3 of 4 voters", "votes as soon as")
        expect(self.row(learner)).to_contain_text("follower")
        self.healthy(voters=4)
        self.act("Remove: member 4", "Voters left: 3", "was removed")
        expect(self.row(learner)).to_have_count(0)

        with page.expect_download() as download:
            self.act("Take a backup", "downloads the backup", "Downloaded")
        run(BINARY, "backup", "verify", download.value.path())
        self.assertEqual(self.errors, [])

        # As another site.
        page.goto(f"http://{self.hosts[1]}:8001/livez")
        with page.expect_console_message(lambda line: "frame-ancestors" in line.text):
            page.set_content(f"<iframe src='http://{here}:8001/'></iframe>")

    def submit(self, button, fields, verb, outcome):
        self.page.get_by_role("button", name=button).click()
        dialog = self.page.get_by_role("dialog")
        for label, value in fields.items():
            field = dialog.get_by_label(label, exact=True)
            field.set_input_files(value) if label == "Backup" else field.fill(value)
        dialog.get_by_role("button", name=verb).click()
        expect(self.page.locator("#outcome")).to_contain_text(outcome)
        self.shoot(f"tenant-{verb}")
        said = self.page.locator("#outcome").inner_text()
        self.page.keyboard.press("Escape")
        return said

    def test_tenants(self):
        here = self.hosts[0]
        for host in self.hosts[:3]:
            self.serve(host, "--election-timeout-ms", "2000")
        self.healthy()
        page = self.open(here)
        shop, copy = (page.locator("#tenants tr").filter(has_text=name) for name in ("shop", "copy"))

        self.submit("New tenant", {"Name": "<b>"}, "Create", "lower-case letters")
        said = self.submit("New tenant", {"Name": "shop", "Quota in MB": "8"}, "Create", "only this once")
        client = redis.Redis(here, 7001, username="shop.default", password=said.split()[-1])
        self.addCleanup(client.close)
        client.set("cart", "full")
        expect(shop.locator("[data-label=Keys]")).to_have_text("1")
        self.submit("Change: tenant shop", {"Eviction policy": "kind"}, "Change", "must be one of")
        fields = {"Quota in MB": "16", "Eviction policy": "allkeys-lru", "New password": "sesame"}
        self.submit("Change: tenant shop", fields, "Change", "Changed")
        expect(shop.locator("[data-label=Quota]")).to_have_text("16 MB")
        expect(shop.locator("[data-label='Local memory']")).to_contain_text("of 32 MB")
        self.submit("Change: tenant shop", {"Local memory in MB": "64"}, "Change", "Changed")
        expect(shop.locator("[data-label='Local memory']")).to_contain_text("of 64 MB")
        with redis.Redis(here, 7001, username="shop.default", password="sesame") as renewed:
            self.assertEqual(renewed.config_get("maxmemory-policy"), {"maxmemory-policy": "allkeys-lru"})

        expect(shop.locator("[data-label=Members]")).to_have_text("1, 2, 3")
        self.act("Drain: member 2", "move to the other members", "add a member first")
        self.serve(self.hosts[3], "--election-timeout-ms", "2000", "--join", f"{here}:8001")
        self.healthy(voters=4)
        self.act("Drain: member 2", "move to the other members", "has begun")
        expect(shop.locator("[data-label=Members]")).to_have_text("1, 3, 4")
        expect(page.locator("#members")).to_contain_text("1 (drained)")
        self.act("End drain: member 2", "its share", "has ended")

        backup = self.dir / "all.backup"
        run(BINARY, "backup", "--admin", f"{here}:8001", backup)
        fields = {"Name": "copy", "Backup": backup, "Name in the backup": "shop"}
        self.submit("Restore a tenant", fields, "Restore", "password of the backup")
        expect(copy.locator("[data-label=Keys]")).to_have_text("1")
        self.shoot("tenants")
        self.submit("Delete: tenant shop", {"To confirm, type its name": "copy"}, "Delete", "does not match")
        self.submit("Delete: tenant shop", {"To confirm, type its name": "shop"}, "Delete", "was deleted")
        expect(shop).to_have_count(0)
        for event in ["shop was created", "shop was changed: quota 16 MB", "copy was restored", "shop was deleted"]:
            expect(page.locator("#events li").filter(has_text=event)).to_have_count(1)
        self.assertEqual(self.errors, [])

    def figure(self, label):
        return self.page.locator(f"#figures [data-label='{label}'] dd")

    def test_the_whole_cluster_and_the_page_of_a_tenant(self):
        for host in self.hosts[:3]:
            self.serve(host, "--election-timeout-ms", "2000", "--slowlog-log-slower-than", "0")
        self.healthy()
        shop = self.create_tenant("shop", maxmemory=100 * 2**20, shards=2)
        blog = self.create_tenant("blog", maxmemory=2**20)
        shop.mset({f"key{n}": "value" for n in range(30)})
        blog.set("page", "x" * 970_000)
        page = self.open(self.hosts[1])
        state, rows = page.locator("#state"), page.locator("#tenants tr")

        expect(self.figure("Keys")).to_have_text("31")
        expect(rows.locator("td:first-child")).to_have_text(["blog", "default", "shop"])
        expect(page.locator("#members [data-label=Tenants]")).to_have_text(["3"] * 3)
        expect(state).to_contain_text("blog: near its quota")
        expect(page.locator("#events")).to_contain_text("Tenant shop finished resharding, and has 2 shards")
        for figure in [self.figure("Commands/s"), rows.last.locator("[data-label='Commands/s']")]:
            self.wait("the load of shop shows", lambda figure=figure: shop.get("key1") and figure.inner_text() != "0")
        self.assertNotIn("shop:", page.locator("body").inner_text())
        self.shoot("cluster")

        markup = "<img src=x onerror=alert(1)>"
        shop.get(markup)
        rows.get_by_role("link", name="shop").click()
        expect(self.figure("Quota")).to_have_text("100 MB")
        expect(self.figure("Keys")).to_have_text("30")
        expect(page.locator("#shards [data-label=Buckets]")).to_have_text(["64", "64"])
        expect(page.locator("#latencies tr").filter(has_text="MSET").locator("[data-label=p99]")).to_contain_text("s")
        expect(page.locator("#slow")).to_contain_text(markup)
        expect(page.locator("#link")).to_contain_text("follows no other server")
        expect(page.locator("#charts path[d*=L]").first).to_be_attached()
        self.assertNotIn("blog", page.locator("body").inner_text())
        expect(page.locator("#connect")).to_contain_text(f"redis://shop.default:PASSWORD@{self.hosts[1]}:7001")
        expect(page.locator("#clients")).to_contain_text("default@127.")
        expect(page.locator("#users")).to_contain_text("+@all")
        self.assertNotIn("#", page.locator("#users").inner_text())
        shop.set(markup, "x" * 50_000)
        expect(page.locator("#largest li").first).to_contain_text(markup)
        self.wait("it is busy", lambda: shop.strlen(markup) and markup in page.locator("#busiest").inner_text())

        page.locator("#charts svg").first.hover()
        expect(page.locator("#charts .values").first).not_to_contain_text("now")
        self.shoot("tenant")
        page.get_by_label("Time in the charts").select_option("day")
        expect(page.locator("#charts .x span").first).to_have_text(re.compile(r"^\d\d:\d\d$"))
        page.set_viewport_size({"width": 360, "height": 740})
        self.assertEqual(page.evaluate("document.documentElement.scrollWidth"), 360)

        page.get_by_role("link", name="Cluster").click()
        rows.get_by_role("link", name="default").click()
        expect(page.locator("#title")).to_have_text("default")
        expect(page.get_by_role("button", name="Delete")).to_have_count(0)
        self.submit("Change", {"Shards": "2", "Eviction policy": "allkeys-lru"}, "Change", "Changed")
        expect(page.locator("#shards [data-label=Buckets]")).to_have_text(["64", "64"])
        expect(page.locator("#options")).to_contain_text("allkeys-lru")

        page.goto(f"http://{self.hosts[1]}:8001/#tenant/gone")
        expect(state).to_contain_text("No such tenant")
        self.assertEqual(self.errors, [])

    def test_a_tenant_has_one_state_at_its_quota(self):
        self.serve(self.hosts[0], "--bootstrap")
        blog = self.create_tenant("blog", maxmemory=2**20)
        blog.set("page", "x" * 970_000)
        page = self.open(self.hosts[0])
        listed = page.locator("#tenants tr").filter(has_text="blog").locator("[data-label=State]")

        expect(page.locator("#state")).to_contain_text("blog: near its quota")
        expect(listed).to_have_text("near quota")

        # A write that starts below the quota may end above it.
        blog.set("another page", "x" * 200_000)
        expect(page.locator("#state")).to_contain_text("blog: over its quota")
        expect(listed).to_have_text("over quota")

        page.set_viewport_size({"width": 390, "height": 844})
        self.shoot("over-quota-390")
        self.assertEqual(page.locator("h2").evaluate_all(BROKEN_WORDS), [])
        self.assertEqual(page.evaluate("document.documentElement.scrollWidth"), 390)
        self.assertEqual(self.errors, [])

    def test_the_page_of_a_tenant_shows_its_indexes(self):
        self.serve(self.hosts[0], "--bootstrap")
        shop = self.create_tenant("shop", maxmemory=2**26)
        shop.execute_command("FT.CREATE", "<b>items", "SCHEMA", "price", "NUMERIC")
        shop.hset("hat", "price", 5)
        shop.hset("<i>scarf", "price", "low")

        page = self.open(self.hosts[0])
        page.locator("#tenants").get_by_role("link", name="shop").click()
        row = page.locator("#indexes tr").filter(has_text="<b>items")
        for label, text in [("State", "ok"), ("Documents", "1"), ("Failed", "1")]:
            expect(row.locator(f"[data-label={label}]")).to_have_text(text)
        expect(row).to_contain_text("<i>scarf: the field price is invalid")
        expect(page.locator("#index-memory")).to_contain_text("of 64")
        self.shoot("indexes")
        self.assertEqual(self.errors, [])

    def test_legends_name_the_members_in_distinct_colours(self):
        self.serve(self.hosts[0], "--bootstrap")
        self.healthy(voters=1)
        page = self.open(self.hosts[0])
        legend = page.locator("#charts .values").first.locator("[class^=series]")
        expect(legend).to_have_text(re.compile(r"^● member 1: [\d,]+/s$"))

        # The cluster seems to have five members, of which some have replaced earlier ones.
        overview = self.request("GET", "overview")
        member = overview["group"]["members"][0]
        report = overview["reports"][0]
        numbers = [1, 2, 6, 7, 11]
        overview["group"]["members"] = [member | {"id": number} for number in numbers]
        overview["reports"] = [report | {"status": report["status"] | {"id": number}} for number in numbers]
        page.route("**/v1/overview*", lambda route: route.fulfill(json=overview))
        expect(legend).to_contain_text([f"member {number}:" for number in numbers])

        for scheme in ["light", "dark"]:
            page.emulate_media(color_scheme=scheme)
            self.shoot(f"legends-{scheme}")
            colours = legend.evaluate_all(COLOURS)
            self.assertEqual(page.locator("#members [class^=series]").evaluate_all(COLOURS), colours)
            channels = [[int(channel) for channel in re.findall(r"\d+", colour)] for colour in colours]
            for one, other in itertools.combinations(channels, 2):
                self.assertGreater(math.dist(one, other), 100, f"{scheme}: {one} resembles {other}")
        self.assertEqual(self.errors, [])

    def test_a_viewer_sees_a_member_return_but_no_data(self):
        flags = ["--admin-token", TOKEN, "--viewer-token", "look", "--slowlog-log-slower-than", "0"]
        for host in self.hosts[:3]:
            self.serve(host, *flags)
        self.healthy()
        self.client(self.hosts[0]).set("private", "private")
        page = self.open(self.hosts[0])
        page.get_by_label("Admin token").fill("look")
        page.keyboard.press("Enter")
        expect(page.locator("#slow")).to_contain_text("SET")
        expect(page.get_by_role("button")).to_have_count(0)
        self.assertNotIn("private", page.content())

        expect(page.locator("#charts path[d*=L]").first).to_be_attached()
        self.kill(self.hosts[2])
        expect(page.locator("#events")).to_contain_text("lost contact with member")
        self.serve(self.hosts[2], *flags)
        expect(page.locator("#events")).to_contain_text("return")
        self.assertEqual(self.errors, [])

    def test_the_peers_of_a_site(self):
        self.serve(self.hosts[0], "--bootstrap")
        self.healthy(voters=1)
        page = self.open(self.hosts[0])
        expect(self.figure("Keys")).to_have_text("0")
        expect(page.locator("#sites")).to_be_hidden()
        self.add_site()
        peer = page.locator("#peers tr").filter(has_text=f"{self.hosts[3]}:7001")
        expect(peer.locator("[data-label=State]")).to_have_text("connected")
        expect(peer.locator("[data-label=Lag]")).to_contain_text("s")

        self.kill(self.hosts[3])
        self.client(self.hosts[0]).mset({"a": 1, "b": 2})
        page.get_by_role("link", name="default").first.click()
        expect(page.locator("#title")).to_have_text("default")
        expect(peer.locator("[data-label=State]")).to_contain_text("connecting: ")
        expect(peer.locator("[data-label=Backlog]")).to_have_text("2 keys")
        self.shoot("sites")
        page.set_viewport_size({"width": 360, "height": 740})
        self.assertEqual(page.evaluate("document.documentElement.scrollWidth"), 360)
        self.assertEqual(self.errors, [])

    def test_a_long_list_of_tenants(self):
        self.serve(self.hosts[0], "--bootstrap")
        for number in range(20):
            last = self.create_tenant(f"t{number:02}")
        last.set("key", "value")
        page = self.open(self.hosts[0])
        names = page.locator("#tenants td:first-child")
        expect(names).to_have_count(15)
        page.get_by_label("Order of the tenants").select_option("data")
        expect(names.first).to_have_text("t19")
        page.get_by_role("button", name="Show all 21 tenants").click()
        expect(names).to_have_count(21)
        page.get_by_label("Find a tenant").fill("8")
        expect(names).to_have_text(["t08", "t18"])
        self.assertEqual(self.errors, [])
