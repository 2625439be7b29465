//! `quorate dev`, the first command of a new user.

use crate::BINARY;
use quorate_testkit::dev::Dev;
use quorate_testkit::load::Load;
use quorate_testkit::{Conn, TIMEOUT, Value, http, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::net::SocketAddr;
use std::process::Command;

const ARGS: &str = "--members 3 --dir group --restart-after 1";

fn start(more: &str) -> Dev {
    let dev = Dev::start(BINARY.as_ref(), &format!("{ARGS} {more}"));
    wait_for_voters(&dev);
    dev
}

fn restart(dev: &mut Dev, more: &str) {
    dev.restart(&format!("{ARGS} {more}"));
    wait_for_voters(dev);
}

fn wait_for_voters(dev: &Dev) {
    for at in 0..3 {
        wait_until("every member is ready", || {
            (http::get(dev.admin(0, at), "/readyz").ok()?.status == 200).then_some(())
        });
    }

    wait_until("every member votes", || {
        let members = http::get(dev.admin(0, 0), "/v1/members").ok()?.json();
        // Until the last promotion is committed, the group still needs a majority of the first two.
        if members["changing"] != false {
            return None;
        }
        let voters = members["members"].as_array()?.iter().filter(|member| member["voter"] == true);
        (voters.count() == 3 && leader_of(dev).is_some()).then_some(())
    });
}

fn pid_of(dev: &Dev, at: u16) -> Option<i32> {
    http::get(dev.admin(0, at), "/v1/status").ok()?.json()["pid"].as_i64()?.try_into().ok()
}

/// Unlike [`Dev::leader`], this does not wait for a member that is dead.
fn leader_of(dev: &Dev) -> Option<u16> {
    (0..3).find(|at| http::get(dev.admin(0, *at), "/v1/status").is_ok_and(|answer| answer.json()["role"] == "leader"))
}

/// Ctrl-C: the terminal signals the whole process group.
fn interrupt(dev: &mut Dev) -> String {
    dev.process.signal(Signal::INT);
    let status = dev.process.wait_end(TIMEOUT).expect("it stops");
    let output = dev.process.output();
    assert!(status.success(), "it ended with {status}: {output}");

    for at in 0..3 {
        assert!(Conn::open(dev.client(0, at)).is_err(), "member {at} is gone with it");
    }
    output
}

#[test]
fn dev_runs_two_copies_and_a_witness_which_stays_one() {
    let mut dev = start("--witness");
    assert!(dev.process.output().lines().any(|line| line.trim_end().ends_with(" witness")), "{}", dev.process.output());
    interrupt(&mut dev);

    restart(&mut dev, "");
    assert_eq!(dev.ask(0, 0, "/v1/members")["witnesses"], serde_json::json!([3]));
    interrupt(&mut dev);
}

#[test]
fn dev_restarts_a_killed_member_and_ctrl_c_keeps_the_data() {
    let mut dev = start("");
    let introduction = dev.process.output();
    for at in 0..3 {
        let pid = pid_of(&dev, at).expect("a process id").to_string();
        assert!(introduction.contains(&pid), "its table tells the process ids: {introduction}");
        assert!(introduction.contains(&dev.client(0, at).port().to_string()), "and where to connect: {introduction}");
    }
    assert!(introduction.contains("redis-cli -p"), "and how: {introduction}");
    let zones = [0, 1, 2].map(|at| Conn::open(dev.client(0, at)).unwrap().info("server", "availability_zone"));
    assert_eq!(zones, ["a", "b", "c"]);

    let addrs: Vec<SocketAddr> = (0..3).map(|at| dev.client(0, at)).collect();
    let load = Load::start(10, &addrs);
    load.wait_progress(100);
    let leader = wait_until("somebody leads", || leader_of(&dev));
    let killed = pid_of(&dev, leader).expect("a process id");
    kill_process(Pid::from_raw(killed).expect("an id"), Signal::KILL).expect("it was there");
    load.wait_progress(100);
    wait_until("the member is started again", || pid_of(&dev, leader).filter(|pid| *pid != killed));
    load.wait_progress(100);
    let books = load.stop();
    let said = interrupt(&mut dev);
    assert!(said.len() > introduction.len(), "it tells what happened: {said}");

    restart(&mut dev, "");
    books.check(&mut Conn::open(dev.client(0, 1)).expect("a connection"));
    interrupt(&mut dev);

    restart(&mut dev, "--fresh");
    let mut conn = Conn::open(dev.client(0, 2)).expect("a connection");
    assert_eq!(conn.cmd("DBSIZE").unwrap(), Value::Int(0), "--fresh begins anew");
    interrupt(&mut dev);
}

#[test]
fn dev_has_its_shards_when_it_says_how_to_connect() {
    let mut dev = start("--shards 2");
    let said = dev.process.output();
    assert!(said.split("Connect:").next().unwrap().contains("has 2 shards"), "{said}");
    let view =
        wait_until("the leader answers", || http::get(dev.admin(0, 0), "/v1/shards").ok().filter(http::Answer::is_ok));
    assert_eq!(view.json()["shards"].as_array().map(Vec::len), Some(3), "{}", view.body);
    interrupt(&mut dev);
}

#[test]
fn a_member_is_left_dead_on_request() {
    let mut dev = start("--no-restart");
    let leader = wait_until("somebody leads", || leader_of(&dev));
    let killed = pid_of(&dev, leader).expect("a process id");
    kill_process(Pid::from_raw(killed).expect("an id"), Signal::KILL).expect("it was there");
    wait_until("another leads", || leader_of(&dev).filter(|now| *now != leader));
    let other = dev.client(0, (leader + 1) % 3);
    for number in 1..=200 {
        assert_eq!(Conn::open(other).unwrap().cmd("INCR n").unwrap(), Value::Int(number));
    }
    assert_eq!(pid_of(&dev, leader), None, "it stays dead");
    let said = interrupt(&mut dev);
    assert!(
        said.contains("All members have stopped. ") && !said.contains("with an error"),
        "its end was told before: {said}"
    );
}

#[test]
fn the_command_line_shows_members_and_moves_the_leader() {
    let mut dev = start("");
    let admin = format!("http://{}", dev.admin(0, 0));
    let run = |args: &[&str]| {
        let output = Command::new(BINARY).args(args).output().expect("it runs");
        let said = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr[..]].concat()).into_owned();
        assert!(output.status.success(), "{args:?}: {said}");
        said
    };
    let list = run(&["member", "list", "--admin", &admin]);
    for at in 0..3 {
        assert!(list.contains(&dev.client(0, at).port().to_string()), "{list}");
    }
    let json: serde_json::Value = serde_json::from_str(&run(&["member", "list", "--json", "--admin", &admin])).unwrap();
    assert_eq!(json["members"].as_array().map(Vec::len), Some(3), "{json}");
    let leader = wait_until("somebody leads", || leader_of(&dev));
    let target = (leader + 1) % 3;
    let id = http::get(dev.admin(0, target), "/v1/status").unwrap().json()["id"].to_string();
    run(&["leader", "transfer", &id, "--admin", &admin]);
    wait_until("the chosen one leads", || (leader_of(&dev)? == target).then_some(()));
    let status = run(&["status", "--admin", &admin]);
    assert!(status.contains("leader"), "{status}");
    let help = Command::new(BINARY).args(["serve", "--help"]).output().expect("it runs");
    let help = String::from_utf8_lossy(&help.stdout).into_owned();
    for flag in ["--bootstrap", "--join", "--dir", "--port", "--config", "--check-config", "--requirepass"] {
        assert!(help.contains(flag), "{flag} is missing in --help");
    }
    interrupt(&mut dev);
}

#[test]
fn the_version_command_describes_the_binary() {
    let run = |args: &[&str]| {
        let output = Command::new(BINARY).args(args).output().expect("it runs");
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).expect("text")
    };
    let (level, os, arch) = (quorate_keyspace::LEVEL, std::env::consts::OS, std::env::consts::ARCH);

    let first_line = run(&["--version"]);
    assert_eq!(run(&["version"]), format!("{first_line}highest feature level: {level}\nplatform: {os} {arch}\n"));

    let json: serde_json::Value = serde_json::from_str(&run(&["version", "--json"])).unwrap();
    let version = env!("CARGO_PKG_VERSION");
    assert_eq!(json, serde_json::json!({ "version": version, "level": level, "os": os, "arch": arch }));
}
