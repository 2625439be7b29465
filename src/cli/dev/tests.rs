use std::time::{Duration, Instant};

use quorate_cluster::api::{MembersView, StatusView};

use super::dir::{DevDir, Shape};
use super::monitor::GroupMonitor;
use super::watch::Observation;

fn status(id: u64, role: &str, term: u64) -> StatusView {
    serde_json::from_value(serde_json::json!({
        "id": id, "group": "g", "role": role, "leader": null, "term": term, "applied": 1, "committed": 1,
        "last_log": 1, "snapshot": 0, "purged": 0, "version": "0", "client": "", "peer": "", "admin": "",
        "uptime_seconds": 1, "pid": 1, "keys": 0,
    }))
    .unwrap()
}

fn members(list: &[(u64, bool, &str)]) -> MembersView {
    let list: Vec<_> = list
        .iter()
        .map(|(id, voter, health)| {
            serde_json::json!({
                "id": id, "role": "follower", "voter": voter, "peer": "", "client": "", "admin": "",
                "applied": 1, "matched": 1, "lag": 0, "health": health, "progress": null,
            })
        })
        .collect();
    serde_json::from_value(serde_json::json!({ "members": list, "leader": 1, "term": 1, "group": "g" })).unwrap()
}

struct Observer {
    monitor: GroupMonitor,
    now: Instant,
}

impl Observer {
    fn new() -> Self {
        let now = Instant::now();
        Observer { monitor: GroupMonitor::new(now), now }
    }

    fn after(&mut self, millis: u64) -> &mut Self {
        self.now += Duration::from_millis(millis);
        self
    }

    fn sees(&mut self, number: u16, status: Option<StatusView>) -> Vec<String> {
        self.monitor.seen(&Observation { number, asked: self.now, status, members: None }, self.now)
    }

    fn sees_members(&mut self, view: MembersView) -> Vec<String> {
        let status = Some(status(1, "leader", 1));
        self.monitor.seen(&Observation { number: 1, asked: self.now, status, members: Some(view) }, self.now)
    }
}

#[test]
fn a_killed_leader_an_election_and_the_return_are_reported() {
    let mut observer = Observer::new();
    assert_eq!(observer.sees(1, Some(status(1, "leader", 1))), ["member 1 became leader in term 1"]);
    assert!(observer.sees(2, Some(status(2, "follower", 1))).is_empty());
    assert!(observer.sees(1, Some(status(1, "leader", 1))).is_empty());
    let now = observer.now;
    assert_eq!(
        observer.monitor.ended(1, 77, "was killed by signal 9", now),
        ["member 1 (process 77) was killed by signal 9; it was the leader"]
    );
    assert!(observer.after(100).sees(1, None).is_empty());
    let elected = observer.after(500).sees(2, Some(status(2, "leader", 2)));
    assert_eq!(elected, ["member 2 became leader in term 2, 0.6 s after the old leader failed"]);
    let late = Observation { number: 1, asked: observer.now, status: Some(status(1, "leader", 1)), members: None };
    let now = observer.after(100).now;
    assert_eq!(observer.monitor.restarted(1, 78, now), ["member 1 restarts (process 78)"]);
    assert!(observer.monitor.seen(&late, now).is_empty(), "an answer of the dead process");
    assert_eq!(observer.after(100).sees(1, Some(status(1, "follower", 2))), ["member 1 is back as follower"]);
}

#[test]
fn a_hanging_member_is_reported_once() {
    let mut observer = Observer::new();
    observer.sees(1, Some(status(1, "leader", 1)));
    observer.sees(2, Some(status(2, "follower", 1)));
    // A missing answer shows only after its timeout.
    assert!(observer.after(600).sees(1, None).is_empty());
    assert_eq!(
        observer.after(100).sees(2, Some(status(2, "leader", 2))),
        ["member 2 became leader in term 2, 0.7 s after the old leader failed"]
    );
    assert_eq!(observer.after(1000).sees(1, None), ["member 1 does not respond"]);
    assert!(observer.after(1000).sees(1, None).is_empty());
    // It does not know of the election yet.
    assert_eq!(observer.after(100).sees(1, Some(status(1, "leader", 1))), ["member 1 responds again as follower"]);
    assert!(observer.after(100).sees(1, Some(status(1, "follower", 2))).is_empty());
}

#[test]
fn an_outdated_leader_is_not_reported() {
    let mut observer = Observer::new();
    observer.sees(1, Some(status(1, "leader", 1)));
    observer.sees(2, Some(status(2, "leader", 2)));
    assert!(observer.sees(1, Some(status(1, "leader", 1))).is_empty());
    assert!(observer.sees(2, Some(status(2, "leader", 2))).is_empty());
}

#[test]
fn membership_changes_are_reported() {
    let mut observer = Observer::new();
    observer.sees_members(members(&[(1, true, "ok"), (2, true, "ok")]));
    let view = members(&[(1, true, "ok"), (2, true, "lagging"), (4, false, "lagging")]);
    assert_eq!(observer.sees_members(view), ["member 4 was added as learner"]);
    assert_eq!(
        observer.sees_members(members(&[(1, true, "ok"), (4, true, "ok")])),
        ["member 4 is a voter now", "member 4 has caught up", "member 2 was removed"]
    );
}

const ANY: Shape = Shape { members: None, base_port: None, has_witness: false };

#[test]
fn only_its_own_directory_is_used_and_deleted() {
    let root = tempfile::tempdir().unwrap();
    let foreign = root.path().join("foreign");
    std::fs::create_dir(&foreign).unwrap();
    std::fs::write(foreign.join("thesis.txt"), "ten years").unwrap();
    for fresh in [false, true] {
        let error = DevDir::open(&foreign, ANY, fresh).unwrap_err().to_string();
        assert!(error.contains("was not created by 'quorate dev'"), "{error}");
    }
    assert!(foreign.join("thesis.txt").exists());

    let own = root.path().join("own");
    let dir = DevDir::open(&own, ANY, false).unwrap();
    let busy = DevDir::open(&own, ANY, true).unwrap_err().to_string();
    assert!(busy.contains("another 'quorate dev' is running"), "{busy}");
    drop(dir);
    std::fs::create_dir(own.join("member-1")).unwrap();
    for name in ["member-1/IDENTITY", "member-1.log", "member-notes.txt", "mine.txt"] {
        std::fs::write(own.join(name), "x").unwrap();
    }
    std::os::unix::fs::symlink(&foreign, own.join("member-2")).unwrap();
    assert!(DevDir::open(&own, ANY, false).unwrap().slots()[0].has_identity());
    assert!(!DevDir::open(&own, ANY, true).unwrap().slots()[0].has_identity());
    let mut left: Vec<_> =
        std::fs::read_dir(&own).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    left.sort();
    assert_eq!(left, [".quorate-dev", "member-notes.txt", "mine.txt"]);
    assert!(foreign.join("thesis.txt").exists(), "a link is deleted, not what it points to");
}

#[test]
fn a_second_start_knows_the_first() {
    let root = tempfile::tempdir().unwrap();
    let open = |members, base_port, fresh| {
        let dir = DevDir::open(root.path(), Shape { members, base_port, ..ANY }, fresh)?;
        anyhow::Ok(dir.slots().iter().map(|slot| slot.port).collect::<Vec<_>>())
    };
    assert_eq!(open(Some(2), Some(7301), false).unwrap(), [7301, 7302]);
    // No member was started, for example because a port was in use. So the options can change.
    assert_eq!(open(Some(2), Some(7101), false).unwrap(), [7101, 7102]);
    std::fs::create_dir(root.path().join("member-1")).unwrap();
    assert_eq!(open(None, None, false).unwrap(), [7101, 7102]);
    assert_eq!(open(Some(4), None, false).unwrap().len(), 4);
    assert!(open(None, Some(7201), false).unwrap_err().to_string().contains("7101"));
    assert_eq!(open(None, Some(7201), true).unwrap(), [7201, 7202, 7203]);
}

#[test]
fn only_a_new_cluster_gets_a_witness_and_keeps_it() {
    let root = tempfile::tempdir().unwrap();
    let open = |members, has_witness, fresh| {
        let dir = DevDir::open(root.path(), Shape { members, has_witness, ..ANY }, fresh)?;
        anyhow::Ok(dir.slots().iter().position(|slot| slot.is_witness))
    };
    assert!(open(Some(2), true, false).unwrap_err().to_string().contains("two other members"));
    assert_eq!(open(None, true, false).unwrap(), Some(2));

    std::fs::create_dir(root.path().join("member-1")).unwrap();
    assert_eq!(open(Some(5), false, false).unwrap(), Some(2));
    assert_eq!(open(None, false, true).unwrap(), None);

    std::fs::create_dir(root.path().join("member-1")).unwrap();
    assert!(open(None, true, false).unwrap_err().to_string().contains("has no witness"));
}

#[test]
fn a_second_start_knows_the_sites_of_the_first() {
    let root = tempfile::tempdir().unwrap();
    let open =
        |base_port, fresh| DevDir::open(root.path(), Shape { members: Some(1), base_port, ..ANY }, fresh).unwrap();
    let dir = open(Some(7301), false);
    assert_eq!((dir.sites(None).unwrap(), dir.sites(Some(3)).unwrap()), (None, Some(3)));
    assert_eq!(dir.site(2).unwrap().slots()[0].port, 7321);
    std::fs::create_dir(root.path().join("site-c/member-1")).unwrap();
    drop(dir);

    let dir = open(None, false);
    assert_eq!((dir.sites(None).unwrap(), dir.slots()[0].port), (Some(3), 7301));
    assert!(dir.sites(Some(2)).unwrap_err().to_string().contains("holds 3 sites"));
    drop(dir);

    let dir = open(None, true);
    assert_eq!(dir.sites(None).unwrap(), None);
    std::fs::create_dir(root.path().join("member-1")).unwrap();
    assert!(dir.sites(Some(2)).unwrap_err().to_string().contains("without sites"));
}

#[test]
fn the_default_ports_of_sites_stay_below_those_of_tenants() {
    let root = tempfile::tempdir().unwrap();
    let dir = DevDir::open(root.path(), Shape::default(), false).unwrap();
    let [before, last] = [2, 1].map(|back| dir.site(super::MAX_SITES - back).unwrap().slots()[0].port);
    assert!(last + (last - before) <= 7100, "{last}");
}
