//! Members that find each other and form one group, and what they report until then.

use crate::BINARY;
use crate::common::{quorate, three_members, with_one_command_line};
use quorate_testkit::cli::said;
use quorate_testkit::{Cluster, ClusterOptions, Member, Value, http, wait_until};
use rustix::process::Signal;
use std::fs;

/// Waits until `/readyz` of a member says this.
fn wait_reported(cluster: &Cluster, at: usize, words: &str) {
    wait_until(&format!("member {at} reports {words:?}"), || {
        let ready = http::get(cluster.members[at].admin, "/readyz").ok()?;
        (ready.status == 503 && ready.body.contains(words)).then_some(())
    });
}

#[test]
fn members_with_one_command_line_form_one_group_in_any_order() {
    let mut cluster = with_one_command_line();
    let founder = cluster.members[0].admin;
    cluster.members[2].start();
    cluster.members[1].start();
    for at in [1, 2] {
        wait_reported(&cluster, at, &format!("waiting for {founder} ("));
    }
    // Its clients are not left waiting.
    let mut early = cluster.members[1].conn();
    let loading = "LOADING Redis is loading the dataset in memory";
    assert_eq!(early.cmd("GET k").unwrap().error(), Some(loading));
    assert_eq!(early.cmd("ECHO hello").unwrap(), Value::bulk("hello"));
    cluster.members[2].kill();
    cluster.members[0].start();
    // Two of three found no group.
    wait_reported(&cluster, 0, &format!("waiting for {} (", cluster.members[2].admin));
    cluster.members[0].kill();
    cluster.members[2].start();
    cluster.members[0].start();
    cluster.wait_healthy();
    let group = |cluster: &Cluster, at: usize| cluster.members[at].status().expect("a status")["group"].clone();
    let first = group(&cluster, 0);
    assert!((1..3).all(|at| group(&cluster, at) == first), "{}", cluster.members[1].output());
    assert_eq!(early.cmd("SET k v").unwrap(), Value::ok());

    // The founder's disk is lost. With the same command line, it returns to its group.
    cluster.members[0].kill();
    fs::remove_dir_all(&cluster.members[0].dir).expect("the disk is lost");
    cluster.members[0].start();
    cluster.wait_healthy();
    assert_eq!(group(&cluster, 0), first);
    assert_eq!(cluster.members[0].members().expect("the members").len(), 3, "its former self was removed");
    assert!(cluster.members[0].id() > 3, "ids are never used again");
    assert_eq!(cluster.members[0].conn().cmd("GET k").unwrap(), Value::bulk("v"));
}

#[test]
fn a_member_with_another_secret_gets_no_id() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).args("--secret one"));
    let at = cluster.add_member();
    let set_secret = |cluster: &mut Cluster, secret: &str| {
        let command = cluster.members[at].command_mut();
        let place = command.iter().position(|word| word == "--secret").expect("the flag");
        secret.clone_into(&mut command[place + 1]);
    };
    set_secret(&mut cluster, "two");
    cluster.members[at].start();
    let status = cluster.members[at].wait_end();
    let output = cluster.members[at].output();
    assert!(!status.success() && output.contains("set the same 'secret' on all members"), "{output}");
    set_secret(&mut cluster, "one");
    cluster.members[at].start();
    cluster.wait_healthy();
    assert_eq!(cluster.members[at].id(), 2, "the first attempt took no id");
}

#[test]
fn a_lost_majority_is_the_first_thing_that_status_reports() {
    let mut cluster = three_members();
    let url = cluster.members[0].admin_url();
    assert!(quorate(&["status", "--admin", &url]).status.success());
    let ids = [1, 2].map(|at| cluster.members[at].id());
    cluster.members[1].kill();
    cluster.members[2].kill();
    let status = wait_until("the status reports it", || {
        let output = quorate(&["status", "--admin", &url]);
        Some(said(&output)).filter(|text| !output.status.success() && text.contains("no majority"))
    });
    let first = status.lines().next().unwrap_or_default();
    assert!(first.contains("no majority: 2 of 3 voters must respond"), "{status}");
    assert!(ids.iter().all(|id| first.contains(&format!("member {id} at "))), "{status}");
    let removal = quorate(&["member", "remove", &ids[0].to_string(), "--admin", &url]);
    assert!(!removal.status.success() && said(&removal).contains("quorate recover"), "{}", said(&removal));
}

#[test]
fn a_hangup_reopens_the_log_file() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let [log, rotated] = ["log", "log.1"].map(|name| cluster.root().join(name));
    cluster.members[0].command_mut().extend(["--logfile".to_owned(), log.display().to_string()]);
    cluster.members[0].start();
    cluster.members[0].wait_ready();
    fs::rename(&log, &rotated).unwrap();
    cluster.members[0].process().signal(Signal::HUP);
    wait_until("a new log file", || {
        fs::read_to_string(&log).ok().filter(|text| text.contains("reopened the log file"))
    });
    assert!(fs::read_to_string(&rotated).unwrap().contains("ready"));
    assert!(cluster.members[0].stop().success());
    assert!(fs::read_to_string(&log).unwrap().contains("stopped"));
}

#[test]
fn members_that_expect_a_group_never_create_another() {
    let mut cluster = with_one_command_line();
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_healthy();
    let group = cluster.members[0].status().expect("a status")["group"].as_str().expect("a UUID").to_owned();
    // The first member would create the group. It waits although it lacks the setting.
    for member in &mut cluster.members[1..] {
        member.command_mut().extend(["--expected-group".to_owned(), group.to_uppercase()]);
    }
    cluster.members[1].kill();
    fs::remove_dir_all(&cluster.members[1].dir).expect("the disk is lost");
    cluster.members[1].start();
    cluster.wait_healthy();
    assert_eq!(cluster.members[1].status().expect("a status")["group"], group, "it joins the expected group");

    cluster.members.iter_mut().for_each(Member::kill);
    for member in &mut cluster.members {
        fs::remove_dir_all(&member.dir).expect("the disk is lost");
        member.start();
    }
    let [second, third] = [1, 2].map(|at| format!("{} (it is joining a cluster)", cluster.members[at].admin));
    wait_reported(&cluster, 0, &format!("waiting for {second}, {third}"));
    cluster.members[0].kill();
    cluster.members[0].command_mut().extend(["--expected-group".to_owned(), group.clone()]);
    cluster.members[0].start();
    (0..3).for_each(|at| wait_reported(&cluster, at, &format!("no listed member belongs to cluster {group}")));
    assert!(cluster.members.iter().all(|member| !member.dir.join("IDENTITY").exists()));
}

#[test]
fn a_member_that_expects_a_group_stays_out_of_others() {
    const EXPECTED: &str = "0b0e4a2c-6d0b-4c57-9d3e-5f1a7c9e2b64";
    let expect = |member: &mut Member| member.command_mut().extend(["--expected-group", EXPECTED].map(str::to_owned));
    let refuses = |member: &mut Member, words: &str| {
        member.start();
        assert!(!member.wait_end().success() && member.output().contains(words), "{}", member.output());
    };
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let at = cluster.add_member();
    expect(&mut cluster.members[at]);
    // First it tries to join. With a damaged directory, it first tries to remove its former self.
    for (is_damaged, attempt) in [(false, "cannot join the cluster yet"), (true, "cannot remove the old member yet")] {
        let member = &mut cluster.members[at];
        if is_damaged {
            fs::write(member.dir.join("IDENTITY"), "damaged").unwrap();
            member.command_mut().push("--rebuild".to_owned());
        }
        member.start();
        let line = wait_until("the member reports the other group", || {
            member.output().lines().find(|line| line.contains(attempt)).map(str::to_owned)
        });
        assert!(line.contains(&format!("but 'expected-group' is {EXPECTED}")), "{line}");
        member.kill();
        assert_eq!(cluster.members[0].members().expect("the members").len(), 1, "the other group has added it");
    }
    let founder = &mut cluster.members[0];
    founder.kill();
    expect(founder);
    refuses(founder, &format!("but 'expected-group' is {EXPECTED}; nothing was changed"));
    fs::remove_dir_all(&founder.dir).expect("the disk is lost");
    refuses(founder, "this process creates no cluster");
}

#[test]
fn a_copy_of_the_leaders_peer_address_is_blamed_on_the_new_member() {
    let mut cluster = with_one_command_line();
    let copied = ["--advertise-peer".to_owned(), cluster.members[0].peer.to_string()];
    cluster.members[1].command_mut().extend(copied.clone());
    cluster.members.iter_mut().for_each(Member::start);

    wait_reported(&cluster, 1, "give this process its own 'advertise-peer'");
    let log = cluster.members[1].output();
    assert!(!log.contains("stop that process"), "{log}");

    let joining = cluster.add_member();
    cluster.members[joining].command_mut().extend(copied);
    cluster.members[joining].start();
    assert!(!cluster.members[joining].wait_end().success());
    let log = cluster.members[joining].output();
    assert!(log.contains("give the new member its own 'advertise-peer'"), "{log}");
}

#[test]
fn a_founder_without_its_disk_creates_no_cluster_while_its_members_call() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY));
    let founder = &mut cluster.members[0];
    founder.kill();
    fs::remove_dir_all(&founder.dir).unwrap();
    founder.command_mut().retain(|word| word != "--bootstrap");
    founder.command_mut().push("--bootstrap".to_owned());
    founder.start();

    wait_until("it says how to join", || founder.ask("/readyz").ok().filter(|answer| answer.body.contains("--join")));
    cluster.members.iter_mut().for_each(Member::kill);
    cluster.members[0].start();
    cluster.members[0].wait_ready();
}
