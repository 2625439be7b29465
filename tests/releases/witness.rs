//! What a release's witness has stored: acknowledged writes that only its log has, beside a copy that lacks them.

use super::{create_tenant, succeed};
use crate::BINARY;
use quorate_testkit::replies::{has, ok};
use quorate_testkit::tenants::log_in;
use quorate_testkit::{Cluster, ClusterOptions, Member, Value, wait_until};
use std::path::Path;

const ARCHIVE: &str = "witness.tar.gz";
/// The directories of the stale copy and of the witness. That of the current copy is lost.
const DIRS: [&str; 2] = ["m2", "m3"];
const KEYS: usize = 50;

/// Lets a release write to two copies and a witness, and then to only one copy.
pub fn record(binary: &Path, release: &Path) {
    let options = ClusterOptions::new(binary).cli(BINARY).members(2).args("--keep-log-bytes 0 --segment-bytes 1mb");
    let mut cluster = Cluster::start(options);
    cluster.grow("--witness");
    create_tenant(binary, &cluster.members[0], "shop --replicas 2");
    cluster.wait_placed(0, |_, _| true);

    write_keys(&cluster.members[0], "early");
    cluster.members[1].kill();
    write_keys(&cluster.members[0], "late");
    cluster.members[0].kill();
    cluster.members[2].kill();

    let [archive, root] = [&release.join(ARCHIVE), cluster.root()].map(|path| path.display().to_string());
    succeed(Path::new("tar"), &[&["-czf", &archive, "--owner=0", "--group=0", "-C", &root], &DIRS[..]].concat());
}

fn write_keys(member: &Member, prefix: &str) {
    for mut conn in [member.conn(), log_in(member, "shop")] {
        wait_until("the tenant has a leader", || (conn.cmd("SET ready 1").ok()? == Value::ok()).then_some(()));
        (0..KEYS).for_each(|n| ok(&mut conn, &format!("SET {prefix}:{n} {n}")));
        ok(&mut conn, "SAVE");
    }
}

fn check_keys(member: &mut Member) {
    member.wait_ready();
    for mut conn in [member.conn(), log_in(member, "shop")] {
        wait_until("the tenant has a leader", || (conn.cmd("SET ready 1").ok()? == Value::ok()).then_some(()));
        for prefix in ["early", "late"] {
            (0..KEYS).for_each(|n| has(&mut conn, &format!("{prefix}:{n}"), &n.to_string()));
        }
    }
}

/// Unpacks the stale copy and the witness, as members that are not started. They have new addresses.
fn unpack(release: &Path) -> (Cluster, [Member; 2]) {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let root = cluster.root().to_owned();
    let archive = release.join(ARCHIVE).display().to_string();
    succeed(Path::new("tar"), &["-xzf", &archive, "-C", &root.display().to_string()]);

    let members = DIRS.map(|dir| Member::new(BINARY.as_ref(), root.join(dir), &mut cluster.ports, &[], &[]));
    (cluster, members)
}

/// Starts both members. The witness passes its entries on to the copy.
pub fn check_restart(release: &Path) {
    let (cluster, [mut copy, mut witness]) = unpack(release);
    let listed = [&cluster.members[0], &copy, &witness].map(|member| member.admin.to_string()).join(",");
    witness.command_mut().push("--witness".to_owned());
    for member in [&mut copy, &mut witness] {
        member.command_mut().extend(["--initial-members".to_owned(), listed.clone()]);
        member.start();
    }
    check_keys(&mut copy);
}

/// Continues the copy with the log of the witness, by `quorate recover`.
pub fn check_recovery(release: &Path) {
    let (_cluster, [mut copy, witness]) = unpack(release);
    let [first, second] = [&copy, &witness].map(|member| member.dir.display().to_string());
    succeed(Path::new(BINARY), &["recover", "--dir", &first, "--dir", &second, "--accept-data-loss"]);
    copy.start();
    check_keys(&mut copy);
}
