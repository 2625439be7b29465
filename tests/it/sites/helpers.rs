//! Sites that several files of this folder start.

use quorate_testkit::sites::Site;
use quorate_testkit::tenants::{create, reshard};
use quorate_testkit::{Cluster, ClusterOptions};

use crate::BINARY;

/// A tenant with two shards. Of four members, one lacks the replica of each.
pub fn sharded_shop(name: &'static str, members: usize, options: &str) -> Site {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(members));
    create(&cluster.members[0], &format!("shop{options}"));
    reshard(&cluster.members[0], "shop 2");
    Site::of(name, cluster, "shop", 0)
}
