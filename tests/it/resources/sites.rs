//! Sites that are full caches.

use quorate_testkit::sites::{Site, heal, pair, partition, settle};
use quorate_testkit::tenants::create;
use quorate_testkit::{Value, wait_until};

use super::{CACHE, OVERFULL, Watch, figure, fill_cache, keys, try_write, write};
use crate::common::{one_member, start_site};

/// Watches both sites, and asserts that each keeps three quarters of these keys.
fn keep_their_floor(watches: &mut [Watch; 2], idle_keys: u64, work: impl FnOnce()) {
    let [eu, us] = watches;
    eu.during(|| us.during(work).assert_floor(idle_keys)).assert_floor(idle_keys);
}

/// Two sites, after one has joined a full one, and the number of keys that fit.
fn full_sites(prefix: &str) -> ([Site; 2], [Watch; 2], u64) {
    let sites = ["eu", "us"].map(|name| start_site(name, CACHE));
    let mut watches = sites.each_ref().map(|site| Watch::new(site.member()));
    let idle_keys = fill_cache(sites[0].member(), prefix);

    let joining = watches[0].during(|| {
        sites[1].join(&sites[0], &sites[0].create());
        settle(&sites);
    });
    joining.assert_floor(idle_keys);
    assert!(keys(&mut sites[1].conn()) >= idle_keys * 3 / 4);
    (sites, watches, idle_keys)
}

fn wait_equal(sites: &[Site; 2]) {
    settle(sites);
    let mut conns = sites.each_ref().map(Site::conn);
    wait_until("both have the same number of keys", || (keys(&mut conns[0]) == keys(&mut conns[1])).then_some(()));
}

#[test]
fn full_sites_keep_their_keys_through_a_join_and_the_end_of_a_cut() {
    let (sites, mut watches, idle_keys) = full_sites("key");
    sites.iter().for_each(|site| site.tcp_proxies[0].limit_rate(50_000_000));

    for (round, writers) in [&sites[..1], &sites[..]].into_iter().enumerate() {
        keep_their_floor(&mut watches, idle_keys, || {
            partition(&sites);
            for (nth, site) in writers.iter().enumerate() {
                write(&mut site.conn(), &format!("{round}.{nth}."), 0..OVERFULL);
            }
            heal(&sites);
            wait_equal(&sites);
        });
    }
}

#[test]
fn a_site_whose_changes_are_never_acknowledged_keeps_its_keys() {
    // Each eviction leaves a tombstone, which has the name.
    let prefix = "k".repeat(1000);
    let (mut sites, mut watches, idle_keys) = full_sites(&prefix);
    let (right, unused) = (sites[1].urls(), sites[1].cluster.ports.next_port());
    let wrong = right.replace(&sites[1].tcp_proxies[0].addr.to_string(), &format!("127.0.0.1:{unused}"));

    keep_their_floor(&mut watches, idle_keys, || {
        sites[1].run(&format!("set {wrong}"));
        settle(&sites[1..]);
        sites[1].tcp_proxies[0].refuse();

        let mut conn = sites[0].conn();
        let error = (OVERFULL..20 * OVERFULL).find_map(|n| try_write(&mut conn, &format!("{prefix}{n}")).err());
        assert!(error.as_ref().is_some_and(|error| error.contains("OOM")), "{error:?}");
    });
}

#[test]
fn what_a_tenant_merges_above_its_quota_evicts_no_key_of_the_cache() {
    let [eu, us] = [("eu", CACHE), ("us", "--appendfsync no")].map(|(name, args)| {
        let cluster = one_member(args);
        create(&cluster.members[0], "shop --maxmemory 24mb");
        Site::of(name, cluster, "shop", 0)
    });
    let (mut watch, sites) = (Watch::new(eu.member()), pair(eu, us));
    partition(&sites);
    for (site, prefix) in sites.iter().zip(["eu", "us"]) {
        let mut conn = site.conn();
        assert!((0..OVERFULL).any(|n| try_write(&mut conn, &format!("{prefix}{n}")).is_err()));
    }

    // The last writes have exceeded the quota. That excess could keep `used_memory` above the limit that `fill_cache`
    // checks.
    let mut shop = sites[0].conn();
    let mut numbers = 0..100;
    while figure(&mut shop, "used_memory") > figure(&mut shop, "maxmemory") {
        let number = numbers.next().expect("the excess is less than a megabyte");
        assert_eq!(shop.cmd(&format!("DEL eu0:{number}")).unwrap(), Value::Int(1));
    }

    let idle_keys = fill_cache(sites[0].member(), "key");
    let all = keys(&mut shop) + keys(&mut sites[1].conn());

    let extremes = watch.during(|| {
        heal(&sites);
        wait_until("the site has the keys of both", || (keys(&mut shop) == all).then_some(()));
        write(&mut sites[0].member().conn(), "key", 0..8);
    });
    assert!(extremes.least_keys >= idle_keys * 95 / 100, "{idle_keys} keys fit, but: {extremes:?}");
}
