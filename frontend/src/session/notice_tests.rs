//! Notices on real connections: between replies, to waiting and idle clients, and to clients that do not read.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::FutureExt;
use quorate_common::config::Settings;
use quorate_common::env::SystemEnv;
use quorate_common::hub::{Message, Topic};
use quorate_keyspace::Interests;
use quorate_keyspace::base::pause::{PauseChange, PauseKind};
use quorate_shard::catalog::TenantRecord;
use quorate_shard::member::Member;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

use super::*;
use crate::server::catalog;

struct Server {
    shared: Arc<Shared>,
    listener: Listener,
}

impl Server {
    async fn start(settings: &[(&str, &str)]) -> Self {
        let pairs: Vec<_> = settings.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect();
        let settings = Settings::default();
        settings.apply(&settings.plan(&pairs).unwrap()).unwrap();
        let shared = Shared::new(
            Member::new(settings, Arc::new(SystemEnv), None, Arc::default(), catalog().names())
                .add_tenant(1, TenantRecord::of_default(&Default::default())),
        );
        let listener = listen(shared.clone(), TcpListener::bind("127.0.0.1:0").await.unwrap(), None);
        Self { shared, listener }
    }

    /// Returns a connection that subscribes to `news`, and its client.
    async fn subscriber(&self) -> (TcpStream, Arc<Client>) {
        let mut stream = TcpStream::connect(self.listener.addr).await.unwrap();
        exchange(&mut stream, "CLIENT ID\r\n", ":").await;
        let client = self.shared.clients.list().pop().unwrap();
        self.shared.hub.subscribe(client.id, &client.mailbox, Topic::Channel("news".into())).unwrap();
        (stream, client)
    }

    /// Returns a connection with room for this many bytes in each direction, and its session. It subscribes to `news`.
    fn session(&self, bytes: usize) -> (DuplexStream, Session) {
        let (remote, stream) = duplex(bytes);
        let client = self.shared.clients.open(self.listener.addr, self.listener.addr);
        self.shared.hub.subscribe(client.id, &client.mailbox, Topic::Channel("news".into())).unwrap();
        (remote, Session::new(self.shared.clone(), quorate_raft::Stream::Tls(Box::new(stream)), client))
    }

    fn publish(&self, payload: &[u8]) {
        let payload = Bytes::copy_from_slice(payload);
        let messages = [Message { sharded: false, channel: "news".into(), payload }];
        let mut delivery = Box::pin(self.shared.hub.deliver(&messages));
        // A large message is encoded between two steps.
        (0..2).find_map(|_| delivery.as_mut().now_or_never()).expect("few subscribers");
    }
}

/// Sends a line, and returns as many bytes as `expected` has.
async fn exchange(stream: &mut TcpStream, line: &str, expected: &str) -> String {
    stream.write_all(line.as_bytes()).await.unwrap();
    let mut reply = vec![0; expected.len()];
    stream.read_exact(&mut reply).await.unwrap();
    if expected == ":" {
        while stream.read_u8().await.unwrap() != b'\n' {}
    }
    String::from_utf8(reply).unwrap()
}

const ECHOED: &str = "$1\r\nx\r\n";
const MESSAGE: &str = "*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$1\r\na\r\n";

#[track_caller]
fn same(got: &str, expected: &str) {
    assert_eq!(got, expected);
}

#[tokio::test]
async fn an_idle_client_gets_messages_in_its_protocol() {
    let server = Server::start(&[]).await;
    let (mut stream, _) = server.subscriber().await;
    server.publish(b"a");
    same(&exchange(&mut stream, "", MESSAGE).await, MESSAGE);
    stream.write_all(b"HELLO 3\r\nECHO x\r\n").await.unwrap();
    let mut hello = Vec::new();
    while !hello.ends_with(ECHOED.as_bytes()) {
        hello.push(stream.read_u8().await.unwrap());
    }
    server.publish(b"a");
    let push = MESSAGE.replacen('*', ">", 1);
    same(&exchange(&mut stream, "", &push).await, &push);
}

#[tokio::test]
async fn messages_come_between_replies_and_while_a_reply_is_awaited() {
    let server = Server::start(&[]).await;
    let (mut stream, _) = server.subscriber().await;
    server.shared.pauses.change_own(PauseChange::Begin { kind: PauseKind::All, duration_ms: 3_600_000 });
    // The first reply is sent before the second command waits, so no message can overtake it.
    stream.write_all(b"ECHO one\r\n").await.unwrap();
    while server.shared.clients.totals().blocked == 0 {
        tokio::task::yield_now().await;
    }
    server.publish(b"a");
    same(&exchange(&mut stream, "", MESSAGE).await, MESSAGE);
    server.shared.pauses.change_own(PauseChange::End);
    let reply = "$3\r\none\r\n";
    same(&exchange(&mut stream, "", reply).await, reply);

    // In any order, but each message and each reply is complete.
    let count = 2000;
    let publishing = async {
        for _ in 0..count {
            server.publish(b"a");
            tokio::task::yield_now().await;
        }
    };
    let (mut reading, mut writing) = stream.split();
    let asking = async {
        for _ in 0..count {
            writing.write_all(b"ECHO x\r\n").await.unwrap();
        }
    };
    let mut received = vec![0; count * (ECHOED.len() + MESSAGE.len())];
    tokio::join!(publishing, asking, async { reading.read_exact(&mut received).await.unwrap() });
    let mut rest = std::str::from_utf8(&received).unwrap();
    let mut counts = [0; 2];
    while !rest.is_empty() {
        let (nth, next) = match rest.strip_prefix(ECHOED) {
            Some(next) => (0, next),
            None => (1, rest.strip_prefix(MESSAGE).expect("a whole message")),
        };
        counts[nth] += 1;
        rest = next;
    }
    assert_eq!(counts, [count; 2]);
}

#[tokio::test]
async fn a_client_that_does_not_read_is_disconnected_and_others_are_served() {
    let server = Server::start(&[("client-output-buffer-limit", "pubsub 8mb 0 0")]).await;
    let (mut slow, slow_client) = server.subscriber().await;
    let (mut quick, quick_client) = server.subscriber().await;
    let payload = vec![b'x'; 1 << 20];
    let message = format!("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$1048576\r\n{}\r\n", "x".repeat(1 << 20));
    let mut published = 0;
    while !slow_client.is_killed() {
        server.publish(&payload);
        published += 1;
        assert!(exchange(&mut quick, "", &message).await == message, "message {published}");
        assert!(published < 1000, "the limit of 8 MB has no effect");
    }
    assert!(!quick_client.is_killed());
    // Data in the system's buffers still arrives, followed by the end.
    let mut received = Vec::new();
    let _ = slow.read_to_end(&mut received).await;
    assert!(received.len() < published * message.len());
    while server.shared.clients.count() > 1 {
        tokio::task::yield_now().await;
    }
    assert_eq!(server.shared.metrics.output_limit_closed.get(), 1);
    server.publish(b"a");
    same(&exchange(&mut quick, "", MESSAGE).await, MESSAGE);
}

#[tokio::test]
async fn client_list_counts_what_waits_and_a_disconnected_client_leaves_the_hub() {
    let server = Server::start(&[]).await;
    let (stream, client) = server.subscriber().await;
    assert!(client.line(Instant::now()).contains(" oll=0 omem=0 "));
    // Post and read without yielding, so that the session does not run in between.
    server.publish(&[b'x'; 1000]);
    let line = client.line(Instant::now());
    let omem = line.split(" omem=").nth(1).and_then(|rest| rest.split(' ').next()).unwrap();
    assert!(line.contains(" oll=1 ") && omem.parse::<u64>().unwrap() > 1000, "{line}");
    assert!(server.shared.clients.totals().max_output > 1000);
    drop(stream);
    while server.shared.hub.interests() != Interests::NONE {
        tokio::task::yield_now().await;
    }
}

/// Runs a future for a while.
async fn for_a_while<T>(work: impl Future<Output = T>) -> Option<T> {
    let pause = async {
        for _ in 0..10_000 {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        biased;
        done = work => Some(done),
        () = pause => None,
    }
}

#[tokio::test]
async fn a_blocking_command_goes_on_while_its_client_reads_no_notices() {
    let server = Server::start(&[]).await;
    let (_remote, mut session) = server.session(16);
    server.publish(&[b'x'; 1000]);
    let done = AtomicBool::new(false);
    let work = async {
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        done.store(true, Ordering::Relaxed);
    };
    assert_eq!(for_a_while(session.unless_closed(work)).await, None, "the notice is complete");
    assert!(done.load(Ordering::Relaxed));
}

#[tokio::test]
async fn a_blocked_client_that_disconnects_is_noticed_behind_many_requests() {
    let requests = vec![b'x'; 2 << 20];
    let server = Server::start(&[]).await;
    let (mut remote, mut session) = server.session(4 << 20);
    remote.write_all(&requests).await.unwrap();
    assert_eq!(for_a_while(session.unless_closed(std::future::pending::<()>())).await, None);
    drop(remote);
    assert_eq!(for_a_while(session.unless_closed(std::future::pending::<()>())).await, Some(None));

    let server = Server::start(&[("client-query-buffer-limit", "1mb")]).await;
    let (mut remote, mut session) = server.session(4 << 20);
    remote.write_all(&requests).await.unwrap();
    assert_eq!(for_a_while(session.unless_closed(std::future::pending::<()>())).await, Some(None));
    assert_eq!(server.shared.metrics.query_limit_closed.get(), 1);
}
