//! A shop at three sites with one, two and four shards, which goes through all faults together.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use quorate_testkit::cli::run;
use quorate_testkit::flash::UNLOAD_ALL;
use quorate_testkit::replies::{ok, text};
use quorate_testkit::sites::{Site, heal, partition};
use quorate_testkit::tcp_proxy::TcpProxy;
use quorate_testkit::tenants::reshard;
use quorate_testkit::threads::StopOnDrop;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Value, wait_until};

use crate::BINARY;

/// Each order takes its own digit in base 4 from a stock, so the stock shows how often the order has counted.
fn stock_of(order: u64) -> (String, i64) {
    (format!("stock:{}", order / 30), 1 << (2 * (order % 30)))
}

#[derive(Default)]
struct Shop {
    stop: AtomicBool,
    /// No peer is reachable, so WAITSITES need not wait long.
    is_cut: AtomicBool,
    orders: AtomicU64,
    /// The acknowledged orders, each with its site and whether WAITSITES has confirmed it.
    placed: Mutex<BTreeMap<u64, (&'static str, bool)>>,
    /// The orders that a consumer has received.
    shipped: Mutex<BTreeSet<u64>>,
}

impl Shop {
    /// Takes and ships orders. It moves to the next member after an error, and after every few orders.
    fn serve(&self, site: &'static str, members: &[SocketAddr]) {
        for member in members.iter().cycle().take_while(|_| !self.stop.load(SeqCst)) {
            if let Ok(mut conn) = Conn::open(member) {
                (0..3).try_for_each(|_| self.order(site, &mut conn)).and_then(|()| self.ship(&mut conn));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn order(&self, site: &'static str, conn: &mut Conn) -> Option<()> {
        let order = self.orders.fetch_add(1, SeqCst);
        let ((stock, amount), user, other) = (stock_of(order), order % 7, order % 11);
        pipeline(conn, &format!("SET session:{order} {user} PX 1500; HINCRBY cart:{other} item{} 1", order % 3))?;
        let steps = format!("DECRBY {stock} {amount}; ZINCRBY top 1 {user}; XADD orders * n {order}; DEL cart:{user}");
        pipeline(conn, &if order.is_multiple_of(2) { format!("MULTI; {steps}; EXEC") } else { steps })?;
        let sites = pipeline(conn, if self.is_cut.load(SeqCst) { "WAITSITES 1 100" } else { "WAITSITES 1 10000" });
        self.placed.lock().unwrap().insert(order, (site, sites.as_ref().and_then(Value::as_int) > Some(0)));
        sites.map(drop)
    }

    fn ship(&self, conn: &mut Conn) -> Option<()> {
        for from in ["0", ">"] {
            let streams = pipeline(conn, &format!("XREADGROUP GROUP shipping worker STREAMS orders {from}"))?.items();
            let orders = streams.first().map(|stream| orders_in(&stream.items()[1])).unwrap_or_default();
            self.shipped.lock().unwrap().extend(orders.iter().map(|(_, order)| order));
            let ids = String::from_iter(orders.iter().map(|(id, _)| format!(" {id}")));
            pipeline(conn, &format!("XACK orders shipping 0{ids}"))?;
        }
        Some(())
    }

    /// Waits until each of these sites has placed more orders, with this result of WAITSITES.
    fn progress(&self, sites: &[&'static str], is_confirmed: bool) {
        self.is_cut.store(!is_confirmed, SeqCst);
        let from = self.orders.load(SeqCst);
        for site in sites {
            wait_until(&format!("{site} places orders; confirmed: {is_confirmed}"), || {
                self.placed
                    .lock()
                    .unwrap()
                    .range(from..)
                    .filter(|(_, of)| **of == (*site, is_confirmed))
                    .nth(5)
                    .map(drop)
            });
        }
    }
}

/// Sends a pipeline. Returns the last reply, unless anything has failed.
fn pipeline(conn: &mut Conn, lines: &str) -> Option<Value> {
    lines.split("; ").try_for_each(|line| conn.send(&Vec::from_iter(line.split(' '))).ok())?;
    lines.split("; ").try_fold(Value::Null, |_, line| {
        let reply = conn.read().ok()?;
        let is_fault =
            |error: &str| ["CLUSTERDOWN", "UNKNOWN", "LOADING", "TRYAGAIN"].iter().any(|of| error.starts_with(of));
        assert!(reply.error().is_none_or(is_fault), "{line}: {reply:?}");
        reply.error().is_none().then_some(reply)
    })
}

/// The id and the order of each entry.
fn orders_in(entries: &Value) -> Vec<(String, u64)> {
    let order = |entry: Vec<Value>| (text(&entry[0]), text(&entry[1].items()[1]).parse().unwrap());
    entries.items().iter().map(Value::items).map(order).collect()
}

fn site_with(name: &'static str, binary: &Path, members: usize, shards: usize, args: &str) -> Site {
    // Seven busy members share the machine.
    let args = &format!("--heartbeat-ms 200 {args}");
    let mut site = Site::of(
        name,
        Cluster::start(ClusterOptions::new(binary).cli(BINARY).members(members).args(args)),
        "default",
        0,
    );
    for member in site.cluster.addrs().into_iter().skip(1) {
        site.tcp_proxies.push(TcpProxy::start(site.cluster.ports.next_port(), member));
    }
    if shards > 1 {
        reshard(site.member(), &format!("default {shards}"));
    }
    site
}

/// The second site runs this binary, and the others the present one.
pub fn run_shop(other: &Path) {
    let own: &Path = BINARY.as_ref();
    let mut sites =
        [site_with("eu", own, 3, 1, UNLOAD_ALL), site_with("us", other, 3, 2, ""), site_with("asia", own, 1, 4, "")];
    ok(&mut sites[0].conn(), "XGROUP CREATE orders shipping $ MKSTREAM");
    let (shop, token, names) = (&Shop::default(), sites[0].create(), ["eu", "us", "asia"]);
    sites[1..].iter().for_each(|site| site.join(&sites[0], &token));
    // The lost site keeps its ports, so that no other test gets the connections to it.
    let _lost = std::thread::scope(|scope| {
        let _stop = StopOnDrop(&shop.stop);
        let open = |name, site: &Site| {
            let members = site.cluster.addrs();
            scope.spawn(move || shop.serve(name, &members));
        };
        let kill_leader = |site: &mut Site, is_connected| {
            let leader = site.cluster.leader();
            site.cluster.members[leader].kill();
            shop.progress(&names, is_connected);
            site.cluster.members[leader].start();
            site.cluster.wait_healthy();
        };
        let reconnect = |sites: &[Site]| {
            sites.iter().flat_map(|site| &site.tcp_proxies).for_each(TcpProxy::cut);
            heal(sites);
            shop.is_cut.store(false, SeqCst);
        };
        names.into_iter().zip(&sites).for_each(|(name, site)| open(name, site));
        shop.progress(&names, true);
        kill_leader(&mut sites[0], true);

        partition(&sites);
        kill_leader(&mut sites[1], false);
        reconnect(&sites);
        std::thread::scope(|inner| {
            let resharding = inner.spawn(|| reshard(sites[1].member(), "default 3"));
            while !resharding.is_finished() {
                sites[0].run("verify");
            }
        });
        kill_leader(&mut sites[1], true);

        // The last confirmed orders of asia reach only eu, and its last orders no site.
        partition(&sites[1..2]);
        shop.progress(&["asia"], true);
        partition(&sites);
        shop.progress(&["asia"], false);
        sites[2].cluster.members[0].kill();
        sites[..2].iter().for_each(|site| drop(site.run("remove asia")));
        reconnect(&sites);
        let lost = std::mem::replace(&mut sites[2], site_with("india", own, 1, 4, ""));
        sites[2].join(&sites[1], &token);
        open("india", &sites[2]);
        shop.progress(&["eu", "us", "india"], true);
        lost
    });

    for site in &sites {
        assert_eq!(site.conn().cmd("WAITSITES 2 0").unwrap(), Value::Int(2));
    }
    shop.ship(&mut sites[2].conn()).unwrap();
    let (placed, shipped) = (shop.placed.lock().unwrap(), shop.shipped.lock().unwrap());
    for site in &sites {
        let mut conn = site.conn();
        let entries = orders_in(&conn.cmd("XRANGE orders - +").unwrap());
        assert_eq!(entries.iter().find(|(_, order)| !shipped.contains(order)), None, "no consumer has got it");
        let (mut lost, mut stocks) = (0, BTreeMap::new());
        for order in 0..shop.orders.load(SeqCst) {
            let (stock, amount) = stock_of(order);
            let left = stocks.entry(stock).or_insert_with_key(|key| conn.call(&["GET", key]).unwrap().as_int());
            let taken = -left.unwrap_or(0) / amount % 4;
            let times = [taken, entries.iter().filter(|entry| entry.1 == order).count() as i64];
            let least = i64::from(placed.get(&order).is_some_and(|how| *how != ("asia", false)));
            assert!(
                times.iter().all(|times| (least..=1).contains(times)),
                "{order}: {:?}, {times:?}",
                placed.get(&order)
            );
            lost += usize::from(taken == 0 && placed.contains_key(&order));
        }
        assert!(lost > 0, "the lost site must have had unsent orders");
        wait_until("the sessions have expired, and no tombstone is left", || {
            let (keys, view) = (conn.cmd("KEYS *").unwrap().items(), site.view());
            let has_sessions = keys.iter().any(|key| text(key).starts_with("session"));
            (!has_sessions && view["tombstones"] == 0 && view["recorded_keys"] == keys.len()).then_some(())
        });
        assert_eq!(site.run("verify").matches(": 0 differ").count(), 2);
        run(site.member(), "check");
    }
    assert_ne!(sites[0].conn().info("flash", "flash_data_bytes"), "0");
}
