//! A slow backup, export or snapshot keeps a full member below its `memory-limit`, and still gets the state at which it
//! began.

use std::io::{Read, Write};
use std::net::TcpStream;

use quorate_testkit::cli::{run, said};
use quorate_testkit::replies::ok;
use quorate_testkit::tcp_proxy::TcpProxy;
use quorate_testkit::tenants::reshard;
use quorate_testkit::{Member, wait_until};

use super::{MB, TIGHT_CACHE, TIGHT_OVERFULL, assert_peak_below_limit, figure, keys, write};
use crate::common::{group, quorate};

/// A download that the member has begun, and that nobody reads yet.
struct Download(TcpStream);

impl Download {
    fn begin(member: &Member, path: &str) -> Self {
        Self::try_begin(member, path).unwrap()
    }

    /// Returns the body of a refusal as the error.
    fn try_begin(member: &Member, path: &str) -> Result<Self, String> {
        let mut stream = TcpStream::connect(member.admin).unwrap();
        // This version of HTTP has no chunks.
        write!(stream, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();

        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            head.extend(byte);
        }
        let download = Self(stream);
        if head[8..].starts_with(b" 200") { Ok(download) } else { Err(String::from_utf8(download.finish()).unwrap()) }
    }

    fn finish(mut self) -> Vec<u8> {
        let mut body = Vec::new();
        self.0.read_to_end(&mut body).unwrap();
        body
    }
}

#[test]
fn a_stalled_backup_and_export_of_several_shards_are_spilled() {
    let cluster = group(1, TIGHT_CACHE);
    let member = &cluster.members[0];
    let mut conn = member.conn();
    reshard(member, "default 2");
    // Nothing is evicted yet, so all downloads have the same state.
    write(&mut conn, "old", 0..270);
    let expected_export = Download::begin(member, "/v1/export").finish();

    let backup = Download::begin(member, "/v1/backup");
    let export = Download::begin(member, "/v1/export");
    let refusal = Result::<Vec<_>, _>::from_iter((0..10).map(|_| Download::try_begin(member, "/v1/backup"))).err();
    assert!(refusal.unwrap().contains("no room for another backup"));
    write(&mut conn, "new", 0..TIGHT_OVERFULL);
    assert!(keys(&mut conn) >= 23_000);

    assert!(export.finish() == expected_export);
    let file = member.dir.with_extension("backup");
    std::fs::write(&file, backup.finish()).unwrap();
    let verified = quorate(&["backup", "verify", &file.display().to_string()]);
    assert!(verified.status.success(), "{}", said(&verified));
    assert_peak_below_limit(&mut conn);
}

#[test]
fn a_stalled_snapshot_is_spilled() {
    let mut cluster = group(1, &format!("{TIGHT_CACHE} --keep-log-bytes 0"));
    let mut conn = cluster.members[0].conn();
    write(&mut conn, "old", 0..TIGHT_OVERFULL);
    ok(&mut conn, "SAVE");

    let new = cluster.add_member();
    let tcp_proxy = TcpProxy::start(cluster.ports.next_port(), cluster.members[new].peer);
    cluster.members[new].command_mut().extend(["--advertise-peer".to_owned(), tcp_proxy.addr.to_string()]);
    tcp_proxy.hold_after(MB);
    cluster.members[new].start();
    wait_until("the snapshot has begun", || tcp_proxy.is_holding().then_some(()));
    write(&mut conn, "new", 0..250);
    assert!(cluster.members[0].output().contains("spilling the rest"));
    tcp_proxy.go_on();

    cluster.members[new].wait_ready();
    cluster.wait_caught_up();
    run(&cluster.members[0], "check");
    assert!(figure(&mut cluster.members[new].conn(), "raft_snapshots_received") > 0);
    cluster.members.iter().for_each(|member| assert_peak_below_limit(&mut member.conn()));
}

#[test]
fn a_backup_that_cannot_be_spilled_fails_and_the_member_continues() {
    let cluster = group(1, TIGHT_CACHE);
    let member = &cluster.members[0];
    let mut conn = member.conn();
    write(&mut conn, "old", 0..TIGHT_OVERFULL);
    std::fs::create_dir(member.dir.join("scratch.tmp")).unwrap();

    let backup = Download::begin(member, "/v1/backup");
    write(&mut conn, "new", 0..250);

    let file = member.dir.with_extension("backup");
    std::fs::write(&file, backup.finish()).unwrap();
    assert!(!quorate(&["backup", "verify", &file.display().to_string()]).status.success());
    assert!(member.output().contains("cannot keep a backup, export or snapshot in a temporary file"));
    assert_peak_below_limit(&mut conn);
}
