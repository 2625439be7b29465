//! Takes the steps of the resharder on a model of a tenant.

use quorate_shard::catalog::Sharding;

use super::*;

/// Takes steps until none is left, and returns the number of buckets of each shard, and of those that have moved.
fn reshard(tenant: &mut TenantRecord, shards: &mut BTreeMap<GroupId, ShardState>, wanted: usize) -> (Vec<u32>, usize) {
    tenant.sharding.wanted = wanted;
    reshard_at(0, tenant, shards, 0..0)
}

/// Like [`reshard`], at a time when these buckets have a gigabyte each.
fn reshard_at(
    now_ms: u64,
    tenant: &mut TenantRecord,
    shards: &mut BTreeMap<GroupId, ShardState>,
    full: std::ops::Range<u8>,
) -> (Vec<u32>, usize) {
    let hosts = (1..=6).map(|id| (id, Host::default())).collect();
    let settled = |placed: Vec<MemberId>| ShardState {
        leader: Some(placed[0]),
        voters: placed.clone(),
        placed,
        ..ShardState::default()
    };
    let (mut moved, primary) = (0, 1);
    loop {
        let sizes = (0..128).map(|bucket| (bucket, u64::from(full.contains(&bucket)) << 30)).collect();
        let report = Ownership { is_created: true, moves: tenant.sharding.moves, sizes, ..Ownership::default() };
        let reports = shards.keys().chain([&primary]).map(|group| (*group, report.clone())).collect();
        let others = shards.keys().copied().collect();
        let resharder =
            Resharder { primary, is_default: true, tenant, now_ms, others, hosts: &hosts, shards, reports: &reports };
        let (step, sharding) = (resharder.next_step(), &mut tenant.sharding);
        match step {
            Some(ReshardingStep::Plan(plan)) => (tenant.plan, tenant.planned_at_ms) = (plan, Some(now_ms)),
            None => return (sharding.buckets(primary).values().map(|set| set.count_ones()).collect(), moved),
            Some(ReshardingStep::Create(members)) => {
                let (id, first) = (sharding.moves + 1000, sharding.moves % 2 * 3);
                shards.insert(id, settled(members.unwrap_or_else(|| (first + 1..first + 4).collect())));
            }
            Some(ReshardingStep::Place(group, members)) => _ = shards.insert(group, settled(members)),
            Some(ReshardingStep::Begin(open)) => {
                let members = |group| {
                    shards.get(&group).map_or_else(|| (1..=6).collect(), |shard: &ShardState| shard.placed.clone())
                };
                assert!(members(open.to).iter().all(|id| members(open.from).contains(id)), "{open:?}");
                moved += open.buckets.len();
                (sharding.moves, sharding.moving) = (sharding.moves + 1, Some(open));
            }
            Some(ReshardingStep::End) => sharding.end_move(primary),
            Some(ReshardingStep::Delete(group)) => _ = shards.remove(&group),
            Some(step) => panic!("{step:?}"),
        }
    }
}

#[test]
fn a_merge_waits_for_room_on_each_member_that_gets_the_data() {
    const MB: u64 = 1 << 20;
    let on = |placed: Vec<MemberId>, voters, bytes| ShardState {
        leader: Some(1),
        placed,
        voters,
        bytes,
        ..ShardState::default()
    };
    // Member 4 lacks the buckets of group 2, and receives a replica of another tenant.
    let step = |host: Host, incoming: u64| {
        let hosts =
            (1..=3).map(|id| (id, Host::default())).chain([(4, Host { memory_limit: 1000 * MB, ..host })]).collect();
        let shards = [(2, on(vec![1, 2, 3], vec![1, 2, 3], 400 * MB)), (3, on(vec![1, 4], vec![1], incoming))].into();
        let reports = [1, 2].map(|group| (group, Ownership { is_created: true, ..Ownership::default() })).into();
        let (sharding, others) = (Sharding { owners: vec![2; MAX_SHARDS], ..Sharding::default() }, vec![2]);
        Resharder {
            primary: 1,
            is_default: true,
            tenant: &TenantRecord { sharding, ..TenantRecord::default() },
            now_ms: 0,
            others,
            hosts: &hosts,
            shards: &shards,
            reports: &reports,
        }
        .next_step()
    };
    let using = |used| Host { memory_used: used * MB, ..Host::default() };
    assert_eq!(step(using(300), 0), Some(ReshardingStep::Place(2, vec![1, 2, 3, 4])));
    let waits = |why| Some(ReshardingStep::Wait(format!("member 4 has no room for a replica of shard 2 {why}")));
    for (host, incoming) in [
        (using(450), 0),
        (using(300), 200 * MB),
        (Host { memory_evictable: 200 * MB, ..using(300) }, 0),
        (Host { is_draining: true, ..using(700) }, 0),
    ] {
        assert_eq!(step(host, incoming), waits("below 90 % of its maxmemory"));
    }
    assert_eq!(step(Host { has_refused_copy: true, ..using(0) }, 0), waits("on its disk"));
}

#[test]
fn a_split_goes_by_size_and_later_moves_keep_their_distance() {
    let sharding = Sharding { wanted: 4, ..Sharding::default() };
    let (tenant, shards) =
        (&mut TenantRecord { rebalance: true, sharding, ..TenantRecord::default() }, &mut BTreeMap::new());
    assert_eq!(reshard_at(0, tenant, shards, 0..8), (vec![26, 34, 34, 34], 128));
    let moved = [9, 10, 19, 20, 30, 40].map(|minute| reshard_at(minute * 60_000, tenant, shards, 120..128).1);
    assert_eq!(moved, [0, 4, 0, 2, 2, 0]);
    tenant.rebalance = false;
    assert_eq!(reshard_at(u64::MAX, tenant, shards, 40..48).1, 0);
}

#[test]
fn a_shard_gives_before_it_takes() {
    let sharding = Sharding { wanted: 3, owners: [[2; 64], [3; 64]].concat(), ..Sharding::default() };
    let plan = [[0; 32], [2; 32], [0; 32], [1; 32]].concat();
    let tenant = &TenantRecord { sharding, plan, ..TenantRecord::default() };
    let reports = &[2, 3].map(|group| (group, Ownership { is_created: true, ..Ownership::default() })).into();
    let (hosts, shards, others) = (&BTreeMap::new(), &BTreeMap::new(), vec![2, 3]);
    let resharder = Resharder { primary: 1, is_default: true, tenant, now_ms: 0, others, hosts, shards, reports };
    assert_eq!(resharder.next_step(), Some(ReshardingStep::Create(None)));
}

#[test]
fn no_buckets_move_to_a_shard_with_a_damaged_replica() {
    let open = Moving { from: 2, to: 1, buckets: (0..128).collect() };
    let step = |damaged: GroupId, moving: Option<Moving>| {
        let sharding = Sharding { owners: vec![2; MAX_SHARDS], moves: 1, moving, ..Sharding::default() };
        let shard = ShardState { leader: Some(1), placed: vec![1], voters: vec![1], ..ShardState::default() };
        let report = Ownership { is_created: true, ..Ownership::default() };
        Resharder {
            primary: 1,
            is_default: true,
            tenant: &TenantRecord { sharding, ..TenantRecord::default() },
            now_ms: 0,
            others: vec![2],
            hosts: &[(1, Host { damaged: vec![damaged], ..Host::default() })].into(),
            shards: &[(2, shard)].into(),
            reports: &[(1, report.clone()), (2, report)].into(),
        }
        .next_step()
    };

    let waits = Some(ReshardingStep::Wait("the replica of shard 1 on member 1 is damaged or unloaded".to_owned()));
    assert_eq!(step(1, None), waits);
    assert_eq!(step(1, Some(open.clone())), waits);
    assert_eq!(step(2, None), Some(ReshardingStep::Begin(open)), "a damaged source loses nothing by a move");
}

#[test]
fn shards_get_equal_parts_and_no_bucket_moves_twice() {
    let (tenant, shards) = (&mut TenantRecord::default(), &mut BTreeMap::new());
    assert_eq!(reshard(tenant, shards, 4), (vec![32; 4], 128));
    assert_eq!(reshard(tenant, shards, 3), (vec![43, 43, 42], 32));
    assert_eq!(reshard(tenant, shards, 128), (vec![1; 128], 125));
    assert_eq!(reshard(tenant, shards, 1), (vec![128], 128));
    assert!(shards.is_empty() && tenant.sharding.owners.is_empty());
}

#[test]
fn a_witness_moves_before_its_member_gets_a_copy() {
    let on = |placed: [MemberId; 2], witness| ShardState {
        leader: Some(placed[0]),
        placed: placed.to_vec(),
        witness: Some(witness),
        voters: vec![placed[0], placed[1], witness],
        ..ShardState::default()
    };
    // The buckets of shard 3 go to shard 2, which is the smaller one.
    let step = |members: MemberId, target: ShardState| {
        let owners = [vec![2; 8], vec![3; 120]].concat();
        let report = Ownership { is_created: true, ..Ownership::default() };
        Resharder {
            primary: 1,
            is_default: true,
            tenant: &TenantRecord {
                sharding: Sharding { wanted: 2, owners, ..Sharding::default() },
                ..TenantRecord::default()
            },
            now_ms: 0,
            others: vec![2, 3],
            hosts: &(1..=members).map(|id| (id, Host::default())).collect(),
            shards: &[(2, target), (3, on([1, 2], 3))].into(),
            reports: &[1, 2, 3].map(|group| (group, report.clone())).into(),
        }
        .next_step()
        .unwrap()
    };

    assert_eq!(step(5, on([3, 4], 1)), ReshardingStep::PlaceWitness(2, 5));
    assert_eq!(step(4, on([3, 4], 1)), ReshardingStep::Place(2, vec![2, 3]));
    assert_eq!(step(4, on([2, 3], 1)), ReshardingStep::PlaceWitness(2, 4));
    assert_eq!(step(4, on([2, 3], 4)), ReshardingStep::Place(2, vec![1, 2]));
    assert!(matches!(step(3, on([2, 3], 1)), ReshardingStep::Begin(_)));
}

#[test]
fn a_move_gives_a_drained_member_no_replica() {
    let on =
        |placed: Vec<MemberId>| ShardState { leader: Some(1), voters: placed.clone(), placed, ..ShardState::default() };
    let hosts = (1..=4).map(|id| (id, Host { is_draining: id == 3, ..Host::default() })).collect();
    let shards = [(2, on(vec![1, 2, 3])), (3, on(vec![1, 2, 4]))].into();
    let reports = [1, 2, 3].map(|group| (group, Ownership { is_created: true, ..Ownership::default() })).into();
    let sharding = Sharding { wanted: 2, owners: vec![2; MAX_SHARDS], ..Sharding::default() };
    let tenant = &TenantRecord { sharding, ..TenantRecord::default() };

    let others = vec![2, 3];
    let resharder = Resharder {
        primary: 1,
        is_default: true,
        tenant,
        now_ms: 0,
        others,
        hosts: &hosts,
        shards: &shards,
        reports: &reports,
    };
    let step = resharder.next_step();
    assert!(matches!(step, Some(ReshardingStep::Begin(_))), "{step:?}");
}
