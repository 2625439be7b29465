//! Tests with two nodes, or with one node and a peer that the test plays by hand. There is no consensus.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Sender, channel};

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use uuid::Uuid;

use super::connection::Connection;
use super::handshake::{Credentials, Dialler, Hello, Remote, authenticate};
use super::*;
use crate::api::{BoxFuture, Pieces};
use crate::config::Identity;
use crate::runtime::Instant;

const LONG: Duration = Duration::from_secs(30);
const GROUP: Uuid = Uuid::from_u128(1);

/// Bytes that contain their own position.
fn numbers(len: usize) -> Bytes {
    (0..len.div_ceil(8)).flat_map(|n| n.to_be_bytes()).take(len).collect()
}

/// Answers with its name, the caller and the request, or with a long answer.
struct Echo(&'static str);

impl Service for Echo {
    fn call(&self, from: MemberId, body: Bytes) -> BoxFuture<Pieces> {
        let name = self.0;
        Box::pin(async move {
            if let Some(ms) = std::str::from_utf8(&body).ok().and_then(|body| body.strip_prefix("wait ")) {
                tokio::time::sleep(Duration::from_millis(ms.parse().unwrap())).await;
            }
            if let Some(n) = std::str::from_utf8(&body).ok().and_then(|body| body.strip_prefix("long ")) {
                return vec![Bytes::from_static(b"head"), numbers(n.parse().unwrap())];
            }
            vec![Bytes::from(format!("{name} to {from}: {}", String::from_utf8_lossy(&body)))]
        })
    }
}

fn identity(member: MemberId) -> Identity {
    Identity { cluster: GROUP, member, incarnation: Uuid::from_u128(100 + u128::from(member)) }
}

fn member(id: MemberId, peer: impl ToString) -> Member {
    Member { peer: peer.to_string(), incarnation: identity(id).incarnation, ..Member::default() }
}

async fn node(id: MemberId, name: &'static str) -> Transport {
    let security = Security { secret: "s".into(), filter: None, tls: None };
    let node = Transport::listen(
        Directory::new(identity(id)),
        Arc::new(Runs::uncounted(Uuid::nil())),
        "127.0.0.1:0",
        security,
        8 << 20,
    )
    .await
    .unwrap();
    node.serve(7, Arc::new(Echo(name)));
    node
}

/// Sets the members that a node knows: itself and `others`.
fn tell(node: &Transport, others: &[(MemberId, Member)]) {
    let me = node.directory().me().member;
    let mut members: BTreeMap<_, _> = others.iter().cloned().collect();
    members.insert(me, member(me, node.local_addr()));
    node.directory().update(0, GroupView { members, removed: BTreeSet::new() });
    node.refresh();
}

fn introduce(one: &Transport, two: &Transport) {
    tell(one, &[(2, member(2, two.local_addr()))]);
    tell(two, &[(1, member(1, one.local_addr()))]);
}

async fn eventually(what: &str, is: impl Fn() -> bool) {
    let deadline = Instant::now() + LONG;
    while !is() {
        assert!(Instant::now() < deadline, "it never came: {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

fn carried(node: &Transport) -> usize {
    node.shared.running.load(SeqCst)
}

async fn call(node: &Transport, to: MemberId, text: impl Into<String>) -> Result<String, CallError> {
    let answer = node.call(to, 7, Bytes::from(text.into()), LONG).await?;
    Ok(String::from_utf8(answer.to_vec()).unwrap())
}

#[tokio::test]
async fn a_call_reaches_the_service_of_its_group() {
    let (one, two) = (node(1, "one").await, node(2, "two").await);
    introduce(&one, &two);
    call_again(&one, 2, "hello").await;
    for (group, name) in [(4, "fourth"), (3, "third")] {
        two.serve(ServiceId { number: 8, group }, Arc::new(Echo(name)));
    }
    let ask = async |group| {
        let answer = one.call(2, ServiceId { number: 8, group }, Bytes::from_static(b"hi"), LONG).await;
        answer.map(|answer| String::from_utf8_lossy(&answer).into_owned())
    };
    assert!(ask(3).await.unwrap().contains("third"));
    assert!(ask(4).await.unwrap().contains("fourth"));
    assert!(matches!(ask(5).await, Err(CallError::NotSent(_))), "that group is not here");
    assert!(ask(0).await.unwrap().contains("third"), "an earlier build names no group");
}

/// Calls until there is a connection.
async fn call_again(node: &Transport, to: MemberId, text: &str) -> String {
    let deadline = Instant::now() + LONG;
    loop {
        match call(node, to, text).await {
            Ok(answer) => return answer,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
    }
}

#[tokio::test]
async fn a_call_goes_around_a_broken_link() {
    let nodes = [node(1, "one").await, node(2, "two").await, node(3, "three").await];
    let [one, two, three] = &nodes;
    // Nobody listens there.
    let nowhere = |id| (id, member(id, "127.0.0.1:1"));
    let at = |id, node: &Transport| (id, member(id, node.local_addr()));
    tell(one, &[at(2, two), nowhere(3)]);
    tell(two, &[at(1, one), at(3, three)]);
    tell(three, &[nowhere(1), at(2, two)]);
    let ask = async |text: String| {
        let over = std::future::pending();
        let answer = one.call_unless(3, 7, Bytes::from(text), LONG, over).await?;
        Ok::<_, CallError>(answer.concat())
    };
    let deadline = Instant::now() + LONG;
    let answer = loop {
        match ask("hello".to_owned()).await {
            Ok(answer) => break answer,
            Err(error) => assert!(matches!(error, CallError::NotSent(_)) && Instant::now() < deadline, "{error}"),
        }
    };
    assert_eq!(String::from_utf8_lossy(&answer), "three to 1: hello", "it arrives as a call of member 1");
    assert!(!one.is_connected(3) && !three.is_connected(1));
    let len = 3 * parts::PART_BYTES;
    assert_eq!(ask(format!("long {len}")).await.unwrap(), [b"head", &numbers(len)[..]].concat());
    // Services of consensus do not take detours.
    assert!(matches!(call(one, 3, "hello").await, Err(CallError::NotSent(_))));
    three.stop();
    eventually("the end of the last link", || !two.is_connected(3)).await;
    assert!(matches!(ask("hello".to_owned()).await, Err(CallError::NotSent(_))));
}

#[tokio::test]
async fn a_call_that_is_over_is_not_sent_through_yet_another_member() {
    let nodes = [node(1, "one").await, node(2, "two").await, node(4, "four").await];
    let [one, two, four] = &nodes;
    let at = |id, node: &Transport| (id, member(id, node.local_addr()));
    tell(two, &[at(1, one)]);
    tell(four, &[at(1, one)]);
    // Nobody listens at the address of member 3.
    tell(one, &[at(2, two), (3, member(3, "127.0.0.1:1")), at(4, four)]);
    let is_apart = || one.shared.peer(3).is_some_and(|peer| peer.unreachable_for() >= Duration::from_secs(1));
    eventually("the detours", || one.is_connected(2) && one.is_connected(4) && is_apart()).await;
    let over = async { "another leads".to_owned() };
    let lost = one.call_unless(3, 7, Bytes::new(), LONG, over).await.unwrap_err();
    assert!(matches!(&lost, CallError::NotSent(why) if why == "another leads"), "{lost:?}");
}

#[tokio::test]
async fn a_held_connection_stays_open_to_an_unknown_peer() {
    let transport = node(1, "one").await;
    let member = member(2, "127.0.0.1:1");
    // openraft creates two clients for a new member before its entry is applied here.
    let (one, two) = (transport.hold(2, &member), transport.hold(2, &member));
    transport.refresh();
    assert!(!one.is_stopped());
    drop(one);
    transport.refresh();
    assert!(!two.is_stopped());
    let peer = two.peer.clone();
    drop(two);
    assert!(peer.is_stopped(), "nobody needs it any more");
    let again = transport.hold(2, &member);
    assert!(!again.is_stopped(), "and whoever needs it again gets a new one");
    transport.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_that_dial_each_other_share_one_connection() {
    for _ in 0..50 {
        let (one, two) = (node(1, "one").await, node(2, "two").await);
        introduce(&one, &two);
        let (there, back) = tokio::join!(call_again(&one, 2, "hi"), call_again(&two, 1, "ho"));
        assert_eq!((&there[..], &back[..]), ("two to 1: hi", "one to 2: ho"));
        eventually("one connection", || carried(&one) == 1 && carried(&two) == 1).await;
        let name = |node: &Transport, other| node.shared.peer(other).unwrap().connection().unwrap().remote.name;
        assert_eq!(name(&one, 2), name(&two, 1), "both have the same");
        one.stop();
        two.stop();
        eventually("the end", || carried(&one) + carried(&two) == 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_number_their_requests_independently() {
    let (one, two) = (node(1, "one").await, node(2, "two").await);
    introduce(&one, &two);
    call_again(&one, 2, "hi").await;
    eventually("one connection", || carried(&one) == 1 && carried(&two) == 1).await;
    let name = one.shared.peer(2).unwrap().connection().unwrap().remote.name;
    let mut calls = Vec::new();
    for i in 0..300 {
        for (from, to, there) in [(one.clone(), 2, "two to 1"), (two.clone(), 1, "one to 2")] {
            calls.push(tokio::spawn(async move {
                assert_eq!(call(&from, to, format!("{i}")).await.unwrap(), format!("{there}: {i}"));
            }));
        }
    }
    for call in calls {
        call.await.unwrap();
    }
    assert_eq!((carried(&one), carried(&two)), (1, 1));
    assert_eq!(one.shared.peer(2).unwrap().connection().unwrap().remote.name, name, "it is still the same");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_reachable_side_is_enough() {
    for (reaching, reached) in [(1, 2), (2, 1)] {
        let (a, b) = (node(reaching, "a").await, node(reached, "b").await);
        // Nobody listens on this port.
        tell(&b, &[(reaching, member(reaching, "127.0.0.1:1"))]);
        tell(&a, &[(reached, member(reached, b.local_addr()))]);
        call_again(&b, reaching, "hi").await;
        call_again(&a, reached, "ho").await;
        assert_eq!((carried(&a), carried(&b)), (1, 1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unknown_dialler_is_served_and_used_once_it_is_known() {
    let (one, nine) = (node(1, "one").await, node(9, "nine").await);
    tell(&one, &[]);
    tell(&nine, &[(1, member(1, one.local_addr()))]);
    assert_eq!(call_again(&nine, 1, "hi").await, "one to 9: hi");
    assert!(matches!(call(&one, 9, "who").await, Err(CallError::NotSent(_))));
    tell(&one, &[(9, member(9, "127.0.0.1:1"))]);
    assert_eq!(call_again(&one, 9, "ho").await, "nine to 1: ho");
    assert_eq!(carried(&one), 1);
    nine.stop();
    tell(&one, &[]);
    eventually("that nothing is kept of it", || one.shared.peer(9).is_none()).await;
}

/// A node on its own thread, which hangs on request: its sockets stay open, but nobody reads them.
fn node_that_can_hang(id: MemberId) -> (Transport, impl Fn(), Sender<()>) {
    let (made, wait) = channel();
    let (hang, hung) = channel::<()>();
    let (hangs, still) = channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async move {
            made.send(node(id, "old").await).unwrap();
            while hung.try_recv().is_err() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            // To the others this looks like a stopped process or a lost machine.
            hangs.send(()).unwrap();
            let _ = hung.recv();
        });
    });
    let node = wait.recv().unwrap();
    let now = hang.clone();
    let stop = move || {
        now.send(()).unwrap();
        still.recv().unwrap();
    };
    (node, stop, hang)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_peer_replaces_its_hanging_connection() {
    for (stays, restarts) in [(1, 2), (2, 1)] {
        let here = node(stays, "here").await;
        let (old, hang, ends_with_this) = node_that_can_hang(restarts);
        tell(&here, &[(restarts, member(restarts, old.local_addr()))]);
        tell(&old, &[(stays, member(stays, here.local_addr()))]);
        assert!(call_again(&here, restarts, "hi").await.starts_with("old"));
        hang();
        let waiting = tokio::spawn({
            let here = here.clone();
            async move { call(&here, restarts, "anybody there?").await }
        });
        let before = here.shared.peer(restarts).unwrap().connection().unwrap();
        eventually("the question", || before.is_asked()).await;
        let new = node(restarts, "new").await;
        tell(&new, &[(stays, member(stays, here.local_addr()))]);
        assert_eq!(call_again(&new, stays, "ho").await, format!("here to {restarts}: ho"));
        assert!(call_again(&here, restarts, "hi").await.starts_with("new"));
        let why = waiting.await.unwrap().unwrap_err().to_string();
        assert!(why.contains("another connection replaced it"), "{why}");
        assert_eq!(carried(&here), 1);
        drop(ends_with_this);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_requests_and_answers_are_complete_despite_others() {
    let (one, two) = (node(1, "one").await, node(2, "two").await);
    introduce(&one, &two);
    call_again(&one, 2, "hi").await;
    let mut long = Vec::new();
    // Sizes around the limit of one part, and larger than a frame.
    for len in [parts::PART_BYTES - 5, parts::PART_BYTES - 4, parts::PART_BYTES - 3, 3 * parts::PART_BYTES, 20 << 20] {
        let one = one.clone();
        long.push(tokio::spawn(async move {
            let answer = one.call(2, 7, Bytes::from(format!("long {len}")), LONG).await.unwrap();
            assert!(answer.strip_prefix(b"head").is_some_and(|rest| rest == numbers(len)), "{len} bytes");
        }));
    }
    let request = "x".repeat(5 << 20);
    assert_eq!(call(&one, 2, &request[..]).await.unwrap(), format!("two to 1: {request}"));
    for i in 0..200 {
        assert_eq!(call(&one, 2, format!("{i}")).await.unwrap(), format!("two to 1: {i}"));
    }
    for one in long {
        one.await.unwrap();
    }
}

/// Plays member 2 by hand, after this node has dialled it.
async fn dialled_by(node: &Transport) -> TcpStream {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    tell(node, &[(2, member(2, listener.local_addr().unwrap()))]);
    let (mut stream, _) = listener.accept().await.unwrap();
    let dialler: Dialler = authenticate(&mut stream, Credentials { secret: "s", binding: &[] }, false).await.unwrap();
    dialler.answer(&mut stream, 77, identity(2).incarnation, None).await.unwrap();
    stream
}

#[tokio::test]
async fn a_broken_connection_separates_unsent_from_uncertain_requests() {
    let one = node(1, "one").await;
    let stream = dialled_by(&one).await;
    eventually("the connection", || one.is_connected(2)).await;
    // Far more than socket buffers hold, and nobody reads.
    let body = Bytes::from(vec![0; 4 << 20]);
    let mut calls = Vec::new();
    for _ in 0..30 {
        let (one, body) = (one.clone(), body.clone());
        calls.push(tokio::spawn(async move { one.call(2, 7, body, LONG).await }));
        tokio::task::yield_now().await;
    }
    tokio::time::sleep(Duration::from_millis(200)).await;
    drop(stream);
    let mut lost = Vec::new();
    for call in calls {
        lost.push(call.await.unwrap().unwrap_err());
    }
    assert!(matches!(lost.first(), Some(CallError::Unknown(_))), "{:?}", lost.first());
    assert!(matches!(lost.last(), Some(CallError::NotSent(_))), "{:?}", lost.last());
    let sent = lost.iter().take_while(|lost| matches!(lost, CallError::Unknown(_))).count();
    assert!(lost[sent..].iter().all(|lost| matches!(lost, CallError::NotSent(_))), "in the order of the queue");
}

#[tokio::test]
async fn a_cancelled_call_reports_whether_it_was_sent() {
    let one = node(1, "one").await;
    let stream = dialled_by(&one).await;
    eventually("the connection", || one.is_connected(2)).await;
    let give_up = Arc::new(Notify::new());
    let mut calls = Vec::new();
    // The first ones fill the socket's buffers, because nobody reads. The last one stays in the queue.
    for len in [4, 8 << 19, 8 << 19, 8 << 19, 8 << 19, 4] {
        let (one, over) = (one.clone(), give_up.clone());
        calls.push(tokio::spawn(async move {
            let over = async move {
                over.notified().await;
                "another leads".to_owned()
            };
            one.call_unless(2, 7, Bytes::from(vec![0; len]), LONG, over).await.unwrap_err()
        }));
        tokio::task::yield_now().await;
    }
    // The first one was sent.
    stream.readable().await.unwrap();
    give_up.notify_waiters();
    let mut lost = Vec::new();
    for call in calls {
        lost.push(call.await.unwrap());
    }
    assert!(lost.iter().all(|lost| lost.to_string().ends_with("another leads")), "{lost:?}");
    assert!(matches!(lost.first(), Some(CallError::Unknown(_))), "{lost:?}");
    assert!(matches!(lost.last(), Some(CallError::NotSent(_))), "{lost:?}");
    drop(stream);
}

#[tokio::test]
async fn a_silent_connection_is_closed() {
    let one = node(1, "one").await;
    let stream = dialled_by(&one).await;
    eventually("the connection", || one.is_connected(2)).await;
    eventually("its end", || !one.is_connected(2)).await;
    drop(stream);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_still_answers_open_requests() {
    let (one, two) = (node(1, "one").await, node(2, "two").await);
    let heard = Arc::new(Mutex::new(Vec::new()));
    let told = heard.clone();
    two.on_refused(Box::new(move |by, refusal, _| told.lock().push((by, refusal))));
    introduce(&one, &two);
    call_again(&one, 2, "hi").await;
    call_again(&two, 1, "ho").await;
    let ask = |node: &Transport, to| {
        let node = node.clone();
        tokio::spawn(async move { call(&node, to, "wait 700").await })
    };
    let (owed, lost) = (ask(&one, 2), ask(&two, 1));
    tokio::time::sleep(Duration::from_millis(200)).await;
    let members = BTreeMap::from([(1, member(1, one.local_addr()))]);
    one.directory().update(0, GroupView { members, removed: BTreeSet::from([2]) });
    one.refresh();
    assert_eq!(owed.await.unwrap().unwrap(), "two to 1: wait 700");
    let lost = lost.await.unwrap();
    assert!(matches!(&lost, Err(CallError::Unknown(why)) if why.contains("was removed")), "{lost:?}");
    eventually("the end of the connection", || carried(&one) + carried(&two) == 0).await;
    assert_eq!(heard.lock().first(), Some(&(1, Refusal::Removed)));
    assert!(one.shared.peer(2).is_none());
}

fn remote(run_id: u128, name: u128) -> Remote {
    Remote { run_id, incarnation: Uuid::nil(), name }
}

fn hello(from: MemberId, to: MemberId, run_id: u128, last_accepted: u128) -> Hello {
    Hello::new(&identity(from), run_id, to, Uuid::nil(), last_accepted)
}

#[test]
fn of_two_crossing_connections_the_smaller_ids_remains() {
    // Member 1 has dialled, and member 2 has accepted.
    let peer = Peer::new(2, 1);
    let (there, _queues) = Connection::new(remote(20, 500), true);
    assert!(peer.is_replaced_by(&hello(2, 1, 20, 0)) && peer.adopt(&there));
    assert!(!peer.is_replaced_by(&hello(2, 1, 20, 0)), "it began before it knew");
    assert!(!peer.is_replaced_by(&hello(2, 1, 20, 499)), "it knew an older one");
    assert!(peer.is_replaced_by(&hello(2, 1, 20, 500)), "it has lost this one");
    assert!(peer.is_replaced_by(&hello(2, 1, 21, 0)), "it has started anew");
    // Member 2's connection was accepted before the own dial succeeded.
    let (late, _queues) = Connection::new(remote(20, 501), false);
    let (own, _queues) = Connection::new(remote(20, 502), true);
    assert!(peer.adopt(&late) && peer.is_replaced_by(&hello(2, 1, 20, 0)), "who dials again has lost the last");
    assert!(peer.adopt(&own) && !late.is_open() && own.is_open());

    // Member 2 accepts every connection from member 1 and drops its own.
    let peer = Peer::new(1, 2);
    let (mine, _queues) = Connection::new(remote(10, 600), true);
    assert!(peer.adopt(&mine) && peer.is_replaced_by(&hello(1, 2, 10, 0)));
    let (its, _queues) = Connection::new(remote(10, 601), false);
    let (late, _queues) = Connection::new(remote(10, 602), true);
    assert!(peer.adopt(&its) && !mine.is_open());
    assert!(!peer.adopt(&late) && its.is_open());
    // A closed connection does not count.
    peer.release(&its);
    assert!(peer.adopt(&late));
}
