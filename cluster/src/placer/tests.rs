//! Carries out the plans of the placer on a model of a cluster, until the placement converges.

use super::*;

#[derive(Default)]
struct Cluster {
    hosts: BTreeMap<MemberId, Host>,
    shards: BTreeMap<GroupId, ShardState>,
}

impl Cluster {
    fn in_zones(zones: &str) -> Self {
        let mut cluster = Self::default();
        cluster.join(zones);
        cluster
    }

    /// One member for each letter; `-` has no zone, and a capital letter is a witness in that zone.
    fn join(&mut self, zones: &str) {
        for zone in zones.chars() {
            let id = self.hosts.keys().last().map_or(1, |last| last + 1);
            let kind = if zone.is_uppercase() { HostKind::Witness } else { HostKind::Voter };
            let zone = (zone != '-').then(|| zone.to_lowercase().to_string());
            self.hosts.insert(id, Host { kind, zone, leader_priority: 1, ..Host::default() });
        }
    }

    fn create(&mut self, wanted: usize, bytes: u64) {
        let placed = Placer::new(&self.hosts, &self.shards).place_new_shard(wanted, None);
        let shard = ShardState {
            wanted,
            leader: Some(placed[0]),
            voters: placed.clone(),
            placed,
            bytes,
            ..ShardState::default()
        };
        self.shards.insert(self.shards.len() as u64 + 2, shard);
    }

    fn host(&mut self, id: MemberId) -> &mut Host {
        self.hosts.get_mut(&id).unwrap()
    }

    fn bytes_on(&self, id: MemberId) -> u64 {
        self.shards.values().filter(|shard| shard.placed.contains(&id)).map(ShardState::weight).sum()
    }

    fn counts(&self, has: impl Fn(&ShardState, MemberId) -> bool) -> Vec<usize> {
        self.hosts.keys().map(|id| self.shards.values().filter(|shard| has(shard, *id)).count()).collect()
    }

    fn replicas(&self) -> Vec<usize> {
        self.counts(|shard, id| shard.placed.contains(&id))
    }

    fn has_zone_with_majority(&self, shard: &ShardState) -> bool {
        let zone = |id: &MemberId| self.hosts.get(id).and_then(|host| host.zone.clone());
        let there = |id: &MemberId| shard.placed.iter().filter(|other| zone(other) == zone(id)).count();
        shard.placed.iter().any(|id| zone(id).is_some() && there(id) > shard.placed.len() / 2)
    }

    fn plan(&mut self) -> PlacementPlan {
        for id in self.hosts.keys().copied().collect::<Vec<_>>() {
            let held = || self.shards.values().filter(|shard| shard.placed.contains(&id));
            let (used, flash): (u64, u64) =
                (held().map(ShardState::memory_bytes).sum(), held().map(ShardState::flash_bytes).sum());
            let host = self.host(id);
            (host.memory_used, host.flash_used) = (used, flash);
        }
        Placer::new(&self.hosts, &self.shards).plan()
    }

    /// Carries out all plans. Returns the number of moves, and what is stuck.
    fn settle(&mut self) -> (usize, Vec<String>) {
        let mut moves = 0;
        for _ in 0..2000 {
            let plan = self.plan();
            if plan.moves.is_empty() && plan.leaders.is_empty() {
                return (moves, plan.stuck.into_values().collect());
            }
            moves += plan.moves.len();
            for (group, ReplicaMove { from, to, role, .. }) in plan.moves {
                let shard = self.shards.get_mut(&group).unwrap();
                shard.placed.retain(|id| Some(*id) != from);
                shard.witness = shard.witness.filter(|id| Some(*id) != from);
                shard.read_replicas.retain(|id| Some(*id) != from && Some(*id) != to);

                assert!(to.is_none_or(|to| !shard.has_vote_on(to) && self.hosts[&to].health == Health::Up));
                assert!(to.is_none_or(|to| role == ReplicaRole::Witness || self.hosts[&to].kind != HostKind::Witness));
                match role {
                    ReplicaRole::Voter => shard.placed.extend(to),
                    ReplicaRole::ReadReplica => shard.read_replicas.extend(to),
                    ReplicaRole::Witness => assert_eq!(std::mem::replace(&mut shard.witness, to), None),
                }
                shard.voters = shard.placed.iter().copied().chain(shard.witness).collect();
                shard.leader = shard.leader.filter(|id| Some(*id) != from).or(Some(shard.placed[0]));
            }
            for (group, to) in plan.leaders {
                self.shards.get_mut(&group).unwrap().leader = Some(to);
            }
        }
        panic!("the placement does not converge");
    }
}

#[test]
fn new_members_get_their_share_within_their_zones() {
    let mut cluster = Cluster::in_zones("abc");
    (0..12).for_each(|_| cluster.create(3, 0));
    assert_eq!(cluster.settle(), (0, vec![]));
    cluster.join("abc");
    assert_eq!(cluster.settle().0, 15);
    assert_eq!(cluster.replicas(), [7, 7, 7, 5, 5, 5]);
    assert!(!cluster.shards.values().any(|shard| cluster.has_zone_with_majority(shard)));
    assert_eq!(cluster.counts(|shard, id| shard.leader == Some(id)), [2; 6]);
}

#[test]
fn a_member_that_is_down_is_waited_for_until_it_is_lost() {
    let mut cluster = Cluster::in_zones("abcabc");
    (0..4).for_each(|_| cluster.create(3, 0));
    cluster.join("ab");
    [3, 6].into_iter().for_each(|id| cluster.host(id).health = Health::Down);
    assert_eq!(cluster.settle(), (0, vec![]));
    [3, 6].into_iter().for_each(|id| cluster.host(id).health = Health::Lost);
    cluster.settle();
    assert_eq!(cluster.replicas(), [2, 2, 0, 2, 2, 0, 2, 2]);
    [3, 6].into_iter().for_each(|id| cluster.host(id).health = Health::Up);
    cluster.settle();
    assert!(!cluster.shards.values().any(|shard| cluster.has_zone_with_majority(shard)));
}

#[test]
fn a_drain_waits_for_its_zone_and_for_memory_and_says_so() {
    let mut cluster = Cluster::in_zones("abc");
    cluster.create(3, 1 << 30);
    cluster.join("ab");
    (cluster.host(1).is_draining, cluster.host(4).health) = (true, Health::Down);
    assert_eq!(cluster.settle(), (0, vec!["member 1 is drained, but member 4 is down".to_owned()]));
    cluster.host(4).is_disk_full = true;
    assert_eq!(cluster.settle().1, ["member 1 is drained, but member 4 has a full disk"]);
    (cluster.host(4).health, cluster.host(4).is_disk_full) = (Health::Up, false);
    [4, 5].into_iter().for_each(|id| cluster.host(id).memory_limit = 1200 << 20);
    assert_eq!(cluster.settle().1, ["member 1 is drained, but no other member has enough room"]);
    cluster.host(1).health = Health::Lost;
    assert_eq!((cluster.settle(), cluster.replicas()), ((1, vec![]), vec![0, 1, 1, 1, 0]));
}

#[test]
fn a_full_member_gives_replicas_away_and_gets_none_back() {
    let mut cluster = Cluster::in_zones("----");
    (0..8).for_each(|_| cluster.create(3, 97 << 20));
    cluster.host(1).memory_limit = 500 << 20;
    cluster.settle();
    assert_eq!(cluster.replicas(), [3, 7, 7, 7]);
}

#[test]
fn the_number_of_replicas_follows_the_wish_and_the_members() {
    let mut cluster = Cluster::in_zones("a");
    cluster.create(3, 0);
    assert_eq!(cluster.settle(), (0, vec![]));
    cluster.join("abbc");
    for wanted in [3, 5, 3] {
        cluster.shards.get_mut(&2).unwrap().wanted = wanted;
        cluster.settle();
        assert_eq!(cluster.shards[&2].placed.len(), wanted);
        assert!(!cluster.has_zone_with_majority(&cluster.shards[&2]));
    }
    let kept = cluster.shards[&2].placed[..2].to_vec();
    cluster.hosts.retain(|id, _| kept.contains(id));
    assert_eq!((cluster.settle(), &cluster.shards[&2].placed), ((1, vec![]), &kept));
}

#[test]
fn a_shard_with_flash_needs_memory_for_its_budget_and_flash_for_its_data() {
    const GB: u64 = 1 << 30;
    let mut cluster = Cluster::in_zones("---");
    cluster.create(3, 50 * GB);
    cluster.shards.get_mut(&2).unwrap().ram = Some(10 * GB);
    cluster.join("-");
    cluster.host(1).flash_limit = 60 * GB;
    for (limit, flash_limit, moves) in [(12, 100, false), (20, 60, false), (20, 100, true)] {
        let host = cluster.host(4);
        (host.memory_limit, host.flash_limit) = (limit * GB, flash_limit * GB);
        assert_eq!(cluster.plan().moves.contains_key(&2), moves, "{limit} GB of memory, {flash_limit} GB of flash");
    }
    assert_eq!(cluster.plan().moves[&2].why, "member 1 uses more than 70 % of its flash-max-bytes");
    assert_eq!((cluster.settle().0, cluster.replicas()), (1, vec![0, 1, 1, 1]));
}

#[test]
fn a_shard_without_a_leader_or_in_motion_stays() {
    let mut cluster = Cluster::in_zones("abc");
    (0..2).for_each(|_| cluster.create(3, 0));
    cluster.join("a");
    cluster.host(1).is_draining = true;
    cluster.shards.get_mut(&2).unwrap().leader = None;
    cluster.shards.get_mut(&3).unwrap().leaving.push(9);
    assert_eq!(cluster.plan(), PlacementPlan::default());
}

#[test]
fn a_copy_that_fails_goes_elsewhere_but_never_replaces_its_source() {
    let mut cluster = Cluster::in_zones("---");
    cluster.create(3, 0);
    cluster.join("-");
    let shard = cluster.shards.get_mut(&2).unwrap();
    (shard.placed, shard.voters, shard.leaving) = (vec![1, 2, 4], vec![1, 2], vec![3]);
    cluster.host(4).health = Health::Down;
    assert_eq!(cluster.plan(), PlacementPlan::default());
    (cluster.host(4).health, cluster.host(4).has_refused_copy) = (Health::Up, true);
    assert_eq!(cluster.plan().stuck[&2], "member 4 has no room on its disk, but no other member has enough room");
    cluster.join("-");
    assert_eq!(cluster.plan().moves[&2].to, Some(5));
}

#[test]
fn fifty_members_with_two_thousand_shards_converge() {
    let mut cluster = Cluster::in_zones(&"abcde".repeat(6));
    for number in 0..2000 {
        cluster.create([3, 3, 5][number % 3], 1 << (20 + number * number % 13));
    }
    cluster.join(&"abcde".repeat(4));
    (cluster.host(1).is_draining, cluster.host(2).health) = (true, Health::Lost);
    cluster.hosts.remove(&3);
    assert_eq!(cluster.settle().1, [""; 0]);
    let is_whole = |shard: &ShardState| shard.placed.len() == shard.wanted && shard.placed.iter().all(|id| *id > 3);
    assert!(cluster.shards.values().all(|shard| is_whole(shard) && !cluster.has_zone_with_majority(shard)));
    let bytes: Vec<u64> = (4..=50).map(|id| cluster.bytes_on(id)).collect();
    let mean = bytes.iter().sum::<u64>() / 47;
    assert!(bytes.iter().all(|bytes| bytes.abs_diff(mean) <= mean / 5), "{bytes:?}");
}

#[test]
fn an_even_number_of_copies_has_a_witness() {
    // The members, the wish, and the numbers of copies and of witnesses.
    for (zones, wanted, expected) in [
        ("---", 2, (2, 1)),
        ("--", 3, (2, 0)),
        ("abC", 3, (2, 1)),
        ("abcD", 3, (3, 0)),
        ("ababC", 5, (4, 1)),
        ("aB", 3, (1, 0)),
    ] {
        let mut cluster = Cluster::in_zones(zones);
        cluster.create(wanted, 0);
        assert_eq!(cluster.settle().1, [""; 0]);
        let shard = &cluster.shards[&2];
        assert_eq!((shard.placed.len(), shard.witness.iter().count()), expected, "{wanted} on {zones}");
    }
}

#[test]
fn the_witness_comes_before_a_copy_goes_and_goes_after_a_copy_has_come() {
    let mut cluster = Cluster::in_zones("-----");
    cluster.create(3, 0);
    let mut first_step_to = |wanted| {
        cluster.shards.get_mut(&2).unwrap().wanted = wanted;
        let ReplicaMove { from, role, .. } = cluster.plan().moves.remove(&2).unwrap();
        cluster.settle();
        assert_eq!(cluster.shards[&2].placed_votes(), wanted | 1);
        (from, role)
    };
    assert_eq!(first_step_to(2), (None, ReplicaRole::Witness));
    assert_eq!(first_step_to(3), (None, ReplicaRole::Voter));
    first_step_to(4);
    first_step_to(5);
}

#[test]
fn a_witness_never_gives_way_to_the_successor_of_a_lost_copy() {
    let mut cluster = Cluster::in_zones("---");
    cluster.create(2, 0);
    cluster.settle();
    cluster.host(2).health = Health::Lost;
    assert!(cluster.settle().1[0].ends_with("no other member can hold a copy: add one"));

    cluster.hosts.remove(&2);
    assert_eq!(cluster.settle(), (1, vec!["it needs 2 replicas, but no other member can hold a copy: add one".into()]));
    cluster.join("-");
    cluster.settle();
    assert_eq!((&cluster.shards[&2].placed[..], cluster.shards[&2].witness), (&[1, 4][..], Some(3)));
}

#[test]
fn witnesses_make_way_so_that_copies_spread() {
    let mut cluster = Cluster::in_zones("---");
    for _ in 0..8 {
        cluster.create(2, 1 << 30);
    }
    for shard in cluster.shards.values_mut() {
        (shard.placed, shard.witness, shard.voters, shard.leader) = (vec![1, 2], Some(3), vec![1, 2, 3], Some(1));
    }
    assert_eq!(cluster.settle().0, 0, "an exchange would leave two voters for the time of a copy");

    cluster.join("-");
    cluster.settle();
    assert_eq!(cluster.replicas(), [4; 4]);
}

#[test]
fn two_copies_never_share_a_zone_for_the_sake_of_the_witness() {
    let mut cluster = Cluster::in_zones("abbab");
    cluster.create(2, 0);
    let shard = cluster.shards.get_mut(&2).unwrap();
    (shard.placed, shard.witness, shard.voters) = (vec![1, 2], Some(3), vec![1, 2, 3]);
    cluster.host(2).health = Health::Lost;
    assert_eq!(cluster.plan().moves[&2].to, Some(5));
}

#[test]
fn a_read_replica_is_promoted_only_where_the_zones_allow_it() {
    for (zones, successor) in [("abccc", 5), ("abcca", 4)] {
        let mut cluster = Cluster::in_zones(zones);
        cluster.create(3, 0);
        cluster.shards.get_mut(&2).unwrap().read_replicas = vec![5];
        cluster.host(3).health = Health::Lost;
        assert_eq!(cluster.plan().moves[&2].to, Some(successor), "{zones}");
    }
}

#[test]
fn shards_with_all_roles_converge() {
    let mut cluster = Cluster::in_zones("abcabD");
    for number in 0..60 {
        cluster.create(2 + number % 4, 1 << (20 + number * number % 11));
    }
    cluster.shards.iter_mut().for_each(|(group, shard)| shard.wanted_read_replicas = *group as usize % 3);
    cluster.join("abcabcab");
    (cluster.host(1).is_draining, cluster.host(6).health) = (true, Health::Lost);
    assert_eq!(cluster.settle().1, [""; 0]);

    for shard in cluster.shards.values() {
        assert_eq!((shard.placed_votes(), shard.read_replicas.len()), (shard.wanted | 1, shard.wanted_read_replicas));
        assert!(!shard.has_vote_on(1) && !shard.has_vote_on(6) && !cluster.has_zone_with_majority(shard), "{shard:?}");
    }
}
