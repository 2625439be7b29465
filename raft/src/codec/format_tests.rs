//! Compares this crate's encodings with the golden files of each format version (`docs/internals/formats.md` describes
//! them): log entries and marks, the checkpoint's manifest, and a snapshot between members.

#[path = "../../../tests/formats/mod.rs"]
mod golden;

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use golden::Files;
use openraft::entry::RaftEntry;
use uuid::Uuid;

use crate::codec::catalog::CatalogChange;
use crate::codec::comparison::{ComparisonRequest, Standing, Testimony, Verdict};
use crate::codec::dispute::{Dispute, Ruling};
use crate::codec::entry::{decode_entry, decode_log_id, encode_entry};
use crate::codec::manifest::{decode_manifest, encode_manifest};
use crate::codec::repair::{self, Condition, Offer, RepairRequest};
use crate::codec::snapshot;
use crate::codec::system::{SystemCommand, SystemState};
use crate::codec::wire::{Reader, put_log_id, put_maybe_log_id, put_membership, put_vote};
use crate::codec::witness::{KeptLog, SETTLED_POSITION, SyncRequest, UNSETTLED_POSITION};
use crate::transport::frame::{self, Kind};
use crate::types::{
    Data, Entry, LeaderId, Listing, LogId, Member, Membership, Payload, SnapshotMeta, StoredMembership, Vote,
};

const RAFT_V1: &str = include_str!("../../../tests/formats/raft-v1.hex");
const CATALOG_V1: &str = include_str!("../../../tests/formats/catalog-v1.hex");
const COMPARISON_V1: &str = include_str!("../../../tests/formats/comparison-v1.hex");
const DISPUTE_V1: &str = include_str!("../../../tests/formats/dispute-v1.hex");
const REPAIR_V1: &str = include_str!("../../../tests/formats/repair-v1.hex");
const SNAPSHOT_V2: &str = include_str!("../../../tests/formats/snapshot-v2.hex");
const WITNESS_V1: &str = include_str!("../../../tests/formats/witness-v1.hex");

fn log_id(index: u64) -> LogId {
    LogId::new(LeaderId { term: 3, node_id: 2 }, index)
}

fn membership() -> Membership {
    let member = |n: u64| Member {
        peer: format!("peer{n}:1"),
        client: format!("client{n}:2"),
        admin: format!("admin{n}:3"),
        wants_vote: n == 1,
        incarnation: Uuid::from_u128(0x1111 * u128::from(n)),
    };
    Membership::new(
        vec![BTreeSet::from([1])],
        BTreeMap::from([1, 2].map(|id| (id, Listing::with_data(member(id as _))))),
    )
    .unwrap()
}

fn stored() -> StoredMembership {
    StoredMembership::new(Some(log_id(4)), membership())
}

fn system() -> SystemState {
    SystemState {
        cluster: Uuid::from_u128(0xabcd),
        next_member: 5,
        removed: BTreeSet::from([3, 4]),
        ..SystemState::default()
    }
}

fn entries() -> Vec<(&'static str, Entry)> {
    let found = SystemCommand::Create { cluster: Uuid::from_u128(0xabcd), first: 1 };
    let system = |command: SystemCommand| Payload::Normal(Data::System(command.encode()));
    vec![
        ("entry-blank", Entry::new(log_id(1), Payload::Blank)),
        ("entry-app", Entry::new(log_id(2), Payload::Normal(Data::App(Bytes::from_static(b"bytes of the keyspace"))))),
        ("entry-found", Entry::new(log_id(3), system(found))),
        ("entry-membership", Entry::new(log_id(4), Payload::Membership(membership()))),
        ("entry-allocate", Entry::new(log_id(5), system(SystemCommand::AllocateMember))),
        ("entry-removed", Entry::new(log_id(6), system(SystemCommand::Removed(4)))),
    ]
}

fn meta() -> openraft::type_config::alias::SnapshotMetaOf<crate::types::TypeConfig> {
    openraft::storage::SnapshotMeta { last_log_id: Some(log_id(6)), last_membership: stored() }
}

fn put(write: impl FnOnce(&mut BytesMut)) -> Vec<u8> {
    let mut out = BytesMut::new();
    write(&mut out);
    out.to_vec()
}

fn raft_files() -> Files {
    let entries = entries().into_iter().map(|(name, entry)| (name.to_owned(), encode_entry(&entry).to_vec()));
    let rest = [
        ("vote", put(|out| put_vote(out, &Vote::new(7, 2)))),
        ("vote-committed", put(|out| put_vote(out, &Vote::new_committed(7, 2)))),
        ("committed", put(|out| put_maybe_log_id(out, Some(&log_id(6))))),
        ("purged", put(|out| put_log_id(out, &log_id(2)))),
        ("manifest", encode_manifest(&meta(), &system(), b"header of a view").to_vec()),
    ];
    entries.chain(rest.map(|(name, bytes)| (name.to_owned(), bytes))).collect()
}

#[test]
fn data_of_version_one_is_read_and_written_unchanged() {
    golden::check("the raft room on disk", RAFT_V1, &raft_files());
    let files: BTreeMap<String, Bytes> =
        golden::parse(RAFT_V1).into_iter().map(|(name, bytes)| (name, bytes.into())).collect();
    for (name, entry) in entries() {
        assert_eq!(decode_entry(files[name].clone()).unwrap(), entry, "{name}");
        assert_eq!(decode_log_id(&files[name]).unwrap(), entry.log_id, "{name}");
    }
    assert_eq!(Reader(files["vote"].clone()).vote().unwrap(), Vote::new(7, 2));
    assert_eq!(Reader(files["vote-committed"].clone()).vote().unwrap(), Vote::new_committed(7, 2));
    assert_eq!(Reader(files["committed"].clone()).maybe_log_id().unwrap(), Some(log_id(6)));
    assert_eq!(Reader(files["purged"].clone()).log_id().unwrap(), log_id(2));
    let (found_meta, found_system, header) = decode_manifest(files["manifest"].clone()).unwrap();
    assert_eq!((found_meta, found_system, &header[..]), (meta(), system(), &b"header of a view"[..]));
}

#[test]
fn the_catalog_is_read_and_written_unchanged() {
    let (record, mut system, mut files) = (Bytes::from_static(b"record"), system(), Files::new());
    let changes = [
        ("create", CatalogChange::Create(Bytes::new())),
        ("update", CatalogChange::Update(2, record)),
        ("delete", CatalogChange::Delete(7)),
        ("leaving", CatalogChange::Leaving(Some(2))),
    ];
    let apply = |system: &mut SystemState, (name, change): (&str, CatalogChange)| {
        let follows = system.catalog.version;
        system.catalog.apply(&change);
        let command = SystemCommand::Catalog { follows, change };
        assert_eq!(SystemCommand::decode(command.encode()).unwrap(), command);
        (name.to_owned(), command.encode().to_vec())
    };
    files.extend(changes.map(|change| apply(&mut system, change)));
    let manifest = encode_manifest(&meta(), &system, b"header");
    files.push(("manifest".to_owned(), manifest.to_vec()));
    assert_eq!(decode_manifest(manifest).unwrap().1, system);
    let drains = [("drain", CatalogChange::Draining(3, true)), ("end-drain", CatalogChange::Draining(1, false))];
    files.extend(drains.map(|change| apply(&mut system, change)));
    let mut catalog = BytesMut::new();
    system.catalog.put_last(&mut catalog);
    files.push(("catalog".to_owned(), catalog.to_vec()));
    golden::check("the catalog", CATALOG_V1, &files);
    assert_eq!(decode_manifest(encode_manifest(&meta(), &system, b"header")).unwrap().1, system);
}

#[test]
fn the_messages_of_a_repair_and_the_position_keep_their_bytes() {
    let mut files = Files::new();
    let mut add = |name: &str, put: &dyn Fn(&mut BytesMut)| {
        let mut out = BytesMut::new();
        put(&mut out);
        files.push((name.to_owned(), out.to_vec()));
        out.freeze()
    };

    let next = RepairRequest::Chunks { index: 9, first: 64 };
    for (name, request) in [("condition", RepairRequest::Condition), ("hold", RepairRequest::Hold), ("next", next)] {
        assert_eq!(RepairRequest::read(&mut Reader(add(name, &|out| request.put(out)))).unwrap(), request);
    }

    let intact = Condition::Intact { applied: 9, last_log: 11 };
    let damaged = Condition::Damaged { purged: 5, last_log: None };
    for (name, condition) in [("intact", intact), ("damaged", damaged), ("receiving", Condition::Receiving)] {
        assert_eq!(Condition::read(add(name, &|out| condition.put(out))).unwrap(), condition);
    }

    let offer = Offer { index: 9, chunks: 65, header: "header".into() };
    assert_eq!(Offer::read(add("offer", &|out| offer.put(out))).unwrap(), offer);
    let chunks = add("chunks", &|out| repair::put_chunk(out, 7, b"chunk"));
    assert_eq!(repair::read_chunks(chunks).unwrap(), [(7, "chunk".into())]);

    let mut position = repair::encode_position(&meta(), &SystemState::default());
    assert_eq!(repair::decode_position(add("position", &|out| out.extend(&position))).unwrap().0, meta());
    position[20] ^= 1;
    assert!(repair::decode_position(position.into()).is_err());

    golden::check("a repair", REPAIR_V1, &files);
}

#[test]
fn the_messages_of_a_comparison_keep_their_bytes() {
    let mut files = Files::new();
    let mut add = |name: &str, put: &dyn Fn(&mut BytesMut)| {
        let mut out = BytesMut::new();
        put(&mut out);
        files.push((name.to_owned(), out.to_vec()));
        Reader(out.freeze())
    };

    let digest = *b"0123456789abcdef";
    let judge = |verdict| ComparisonRequest::Judge { index: 9, verdict };
    for (name, request) in [
        ("testify", ComparisonRequest::Testify { index: 9 }),
        ("confirmed", judge(Verdict::Confirmed)),
        ("outvoted", judge(Verdict::Outvoted(digest))),
        ("disputed", judge(Verdict::Disputed)),
        ("schedule", ComparisonRequest::Schedule { after: 7 }),
        ("standing", ComparisonRequest::Standing),
    ] {
        assert_eq!(ComparisonRequest::read(&mut add(name, &|out| request.put(out))).unwrap(), request);
    }

    for (name, standing) in [("independent", Standing::Independent), ("copy", Standing::Copy { since: 7 })] {
        let testimony = Testimony { digest, standing };
        assert_eq!(Testimony::read(&mut add(name, &|out| testimony.put(out))).unwrap(), testimony);
    }

    golden::check("a comparison", COMPARISON_V1, &files);
}

#[test]
fn a_dispute_keeps_its_bytes() {
    let dispute = Dispute { index: 9, parties: BTreeSet::from([1, 2]) };
    let ruling = Ruling { index: 12, right: *b"0123456789abcdef", losers: BTreeSet::from([2]) };
    let mut files = Files::new();
    for (name, command) in
        [("dispute", SystemCommand::Dispute(dispute.clone())), ("ruling", SystemCommand::Ruling(ruling))]
    {
        assert_eq!(SystemCommand::decode(command.encode()).unwrap(), command);
        files.push((name.to_owned(), command.encode().to_vec()));
    }

    let system = SystemState { dispute: Some(dispute), ..system() };
    let mut state = BytesMut::new();
    system.put(&mut state);
    files.push(("system".to_owned(), state.to_vec()));
    let manifest = encode_manifest(&SnapshotMeta::default(), &system, b"header");
    assert_eq!(manifest[0], 3);
    assert_eq!(decode_manifest(manifest).unwrap().1, system);

    let replay = ComparisonRequest::Replay { index: 9 };
    let mut request = BytesMut::new();
    replay.put(&mut request);
    files.push(("replay".to_owned(), request.to_vec()));
    assert_eq!(ComparisonRequest::read(&mut Reader(request.freeze())).unwrap(), replay);

    golden::check("a dispute", DISPUTE_V1, &files);
}

fn snapshot_files() -> Files {
    let frame = |kind, body: &dyn Fn(&mut BytesMut)| frame::encode(kind, 1, 42, |out| body(out)).to_vec();
    let begin = |out: &mut BytesMut| {
        let meta = meta();
        let vote = Vote::new_committed(7, 2);
        snapshot::put_begin(out, &vote, meta.last_log_id.as_ref(), &meta.last_membership, &system(), b"header");
    };
    [
        ("begin", frame(Kind::SnapshotBegin, &begin)),
        ("piece", frame(Kind::SnapshotPiece, &|out| snapshot::put_piece(out, 77 << 64, false, b"first part"))),
        ("last-piece", frame(Kind::SnapshotPiece, &|out| snapshot::put_piece(out, 77 << 64, true, b"second part"))),
        ("end", frame(Kind::SnapshotEnd, &|out| snapshot::put_end(out, 1, 21))),
        ("cancel", frame(Kind::SnapshotCancel, &|_| {})),
    ]
    .map(|(name, bytes)| (name.to_owned(), bytes))
    .into()
}

#[test]
fn the_snapshot_protocol_is_unchanged() {
    golden::check("a snapshot between members", SNAPSHOT_V2, &snapshot_files());
    // The head of a frame has 21 bytes. This reads the body.
    let body = |at: usize| Bytes::from(golden::parse(SNAPSHOT_V2)[at].1.clone()).slice(21..);
    let begin = snapshot::Begin::read(body(0)).unwrap();
    assert_eq!(
        (begin.vote, begin.last_log_id, begin.membership),
        (Vote::new_committed(7, 2), Some(log_id(6)), stored())
    );
    assert_eq!((begin.system, &begin.header[..]), (system(), &b"header"[..]));
    assert_eq!(snapshot::read_piece(body(1)).unwrap(), (77 << 64, false, Bytes::from_static(b"first part")));
    assert_eq!(snapshot::read_piece(body(2)).unwrap(), (77 << 64, true, Bytes::from_static(b"second part")));
}

#[test]
fn the_bytes_of_witnesses_are_unchanged() {
    let witness = Listing::witness(Member { wants_vote: true, ..Member::default() });
    let members = Membership::new(vec![BTreeSet::from([3])], BTreeMap::from([(3, witness)])).unwrap();
    let kept = KeptLog { bytes: 9, cap_bytes: 16, awaited: vec![2] };
    let condition = Condition::Witness { purged: 8, last_log: 9 };
    let encoded = |put: &dyn Fn(&mut BytesMut)| {
        let mut out = BytesMut::new();
        put(&mut out);
        out.to_vec()
    };

    let files = [
        ("membership", encoded(&|out| put_membership(out, &members))),
        ("sync", SyncRequest { number: 7, is_witness: true }.encode(5).to_vec()),
        ("kept-log", encoded(&|out| kept.put(out))),
        ("condition", encoded(&|out| condition.put(out))),
        ("settled", SETTLED_POSITION.to_vec()),
        ("unsettled", UNSETTLED_POSITION.to_vec()),
    ];
    golden::check("witnesses", WITNESS_V1, &files.map(|(name, bytes)| (name.to_owned(), bytes)));

    let body = |at: usize| Bytes::from(golden::parse(WITNESS_V1)[at].1.clone());
    assert_eq!(Reader(body(0)).membership().unwrap(), members);
    assert_eq!(KeptLog::read(body(2)).unwrap(), kept);
    assert_eq!(Condition::read(body(3)).unwrap(), condition);
}

/// Data of another version is reported as such, not as damage, and never decoded as this version's.
#[test]
fn data_of_another_version_is_refused() {
    let of_version = |bytes: Bytes, version: u8| Bytes::from([&[version], &bytes[1..]].concat());
    let meta = SnapshotMeta { last_log_id: Some(log_id(9)), last_membership: stored() };
    let is_refused = |error: String, version: u8, known: u8| {
        assert!(
            error.contains(&format!("version {version},")) && error.contains(&format!("only version {known}:")),
            "{error}"
        );
        assert!(error.contains("run the version that wrote it"), "{error}");
    };
    for version in [0, 2] {
        let (_, entry) = entries().remove(1);
        let entry = of_version(encode_entry(&entry), version);
        let errors = [
            decode_entry(entry.clone()).map(drop).unwrap_err(),
            decode_log_id(&entry).map(drop).unwrap_err(),
            SystemCommand::decode(of_version(SystemCommand::AllocateMember.encode(), version)).map(drop).unwrap_err(),
        ];
        errors.into_iter().for_each(|error| is_refused(error.to_string(), version, 1));
    }
    for version in [0, 4] {
        let manifest = of_version(encode_manifest(&meta, &system(), b"header"), version);
        is_refused(decode_manifest(manifest).map(drop).unwrap_err().to_string(), version, 3);
    }
}
