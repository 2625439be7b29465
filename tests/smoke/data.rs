//! Moving data: backups, files, the change log, links and MIGRATE.

use quorate_testkit::{Cluster, ClusterOptions};

use crate::{BINARY, ask, cluster_of, eventually, expect, quorate, text};

#[test]
fn a_backup_becomes_a_new_cluster() {
    let cluster = cluster_of(1, "");
    let file = cluster.root().join("backup").display().to_string();
    expect(&mut cluster.members[0].conn(), "SET kept yes", "OK");
    ask(&cluster.members[0], &format!("backup {file}"));
    quorate(&format!("backup verify {file}"));

    let mut restored = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let member = &mut restored.members[0];
    quorate(&format!("restore {file} --dir {}", member.dir.display()));
    member.start();
    member.wait_ready();
    expect(&mut member.conn(), "GET kept", "yes");
}

#[test]
fn keys_reach_another_cluster_in_an_rdb_file_and_by_migrate() {
    let [source, target] = [(); 2].map(|()| cluster_of(1, ""));
    let file = source.root().join("dump.rdb").display().to_string();
    let mut conn = source.members[0].conn();

    expect(&mut conn, "RPUSH exported a b", "2");
    ask(&source.members[0], &format!("export {file}"));
    ask(&target.members[0], &format!("import {file}"));
    expect(&mut target.members[0].conn(), "LRANGE exported 0 -1", "a b");

    expect(&mut conn, "SET migrated yes", "OK");
    expect(&mut conn, &format!("MIGRATE 127.0.0.1 {} migrated 0 60000", target.members[0].client.port()), "OK");
    expect(&mut target.members[0].conn(), "GET migrated", "yes");
}

#[test]
fn a_copy_follows_the_change_log_until_it_is_promoted() {
    let [source, copy] = ["--change-log yes", ""].map(|args| cluster_of(1, args));
    let [mut there, mut here] = [&source, &copy].map(|cluster| cluster.members[0].conn());
    ask(&copy.members[0], &format!("follow start {}", source.members[0].client));
    expect(&mut there, "SET copied yes", "OK");
    eventually(&mut here, "GET copied", "yes");

    let [id, index] = ["change_log_id", "change_log_index"].map(|field| there.info("replication", field));
    expect(&mut there, "SET followed yes", "OK");
    assert!(text(&there.cmd(&format!("CHANGES {id} {index}")).unwrap()).contains("SET followed yes"));
    eventually(&mut here, "GET followed", "yes");
    expect(&mut here, "SET own yes", "READONLY");

    ask(&copy.members[0], "follow promote");
    expect(&mut here, "SET own yes", "OK");
}
