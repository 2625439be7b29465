//! Histories of publishers and subscribers.

use crate::invariants::messages::{Heard, LAG, Log, Message, Sent, judge};

fn message(number: u64) -> Message {
    ("a".into(), number)
}

/// Messages with these numbers are published at that time in seconds, and have these outcomes.
fn sent(outcomes: &[(u64, Option<bool>)]) -> Vec<Sent> {
    let one = |(number, published): &(u64, Option<bool>)| Sent {
        message: message(*number),
        call: number * LAG,
        ret: number * LAG + 1,
        published: *published,
        receivers: 0,
    };
    outcomes.iter().map(one).collect()
}

/// Listens from the start for that many seconds.
fn heard(numbers: &[u64], seconds: u64) -> Heard {
    let messages = numbers.iter().map(|number| message(*number)).collect();
    Heard { machine: 1, asked: 0, since: Some(1), until: seconds * LAG, messages }
}

fn judged(sent: Vec<Sent>, heard: Vec<Heard>, calm_since: u64) -> String {
    judge(&Log { sent, heard, idle_since: 0 }, calm_since * LAG).err().unwrap_or_default()
}

const DONE: Option<bool> = Some(true);

#[test]
fn messages_arrive_in_order_and_once() {
    let two = || sent(&[(1, DONE), (2, DONE)]);
    assert_eq!(judged(two(), vec![heard(&[1, 2], 9)], 0), "");
    assert!(judged(two(), vec![heard(&[2, 1], 9)], 0).contains("after number 2"));
    assert!(judged(two(), vec![heard(&[1, 1, 2], 9)], 0).contains("after number 1"));
    assert!(judged(two(), vec![heard(&[1, 2, 3], 9)], 0).contains("nobody has published"));
}

#[test]
fn only_committed_messages_arrive() {
    assert_eq!(judged(sent(&[(1, Some(false)), (2, None)]), vec![heard(&[2], 9), heard(&[], 9)], 0), "");
    assert!(judged(sent(&[(1, Some(false))]), vec![heard(&[1], 9)], 0).contains("was not published"));
}

#[test]
fn nothing_is_missing_without_faults() {
    let three = || sent(&[(1, DONE), (2, DONE), (3, DONE)]);
    assert!(judged(three(), vec![heard(&[1, 3], 9)], 0).contains("lost"));
    assert!(judged(three(), vec![heard(&[1, 3], 9)], 2).contains("lost"));
    assert_eq!(judged(three(), vec![heard(&[1, 3], 9)], 3), "", "there were faults");
    assert_eq!(judged(three(), vec![heard(&[1, 2], 3)], 0), "", "it has left");
}

#[test]
fn under_load_only_a_gap_shows_a_loss() {
    let loaded = |numbers| {
        let sent = sent(&[(1, DONE), (2, DONE), (3, DONE)]);
        judge(&Log { sent, heard: vec![heard(numbers, 9)], idle_since: 9 * LAG }, 0)
    };
    assert_eq!(loaded(&[1]), Ok(()));
    assert!(loaded(&[1, 3]).unwrap_err().contains("lost"));
}

#[test]
fn a_counted_receiver_gets_the_message() {
    let counted = |receivers| vec![Sent { receivers, ..sent(&[(2, DONE)]).remove(0) }];
    let subscribers = || vec![heard(&[2], 9), heard(&[], 9), heard(&[], 1)];
    // The last one may have lost it with its connection.
    assert_eq!(judged(counted(2), subscribers(), 99), "");
    assert!(judged(counted(3), subscribers(), 99).starts_with("at most 2 subscribers"));
}
