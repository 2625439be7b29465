//! Which client gets which notice, and the limits for slow readers.

use std::collections::BTreeSet;
use std::pin::pin;

use futures_util::FutureExt;
use quorate_keyspace::effects::event;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_keyspace::{Effect, Event};

use super::caches::{CacheFacts, NOT_CACHING, Redirect, Route, Tracking};
use super::mailbox::encode_message;
use super::posting::RUN_MESSAGES;
use super::subscriptions::{LEAVE_TOPICS, LISTED_TOPICS, SUBSCRIPTION_BYTES};
use super::topics::TOPIC_BYTES;
use super::*;
use crate::config::BufferLimit;
use crate::offload::{LARGE_BYTES, Placement};

fn hub(settings: &[(&str, &str)]) -> Hub {
    let hub = Hub::new(Settings::default());
    let pairs: Vec<_> = settings.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect();
    hub.settings.apply(&hub.settings.plan(&pairs).unwrap()).unwrap();
    hub
}

impl Hub {
    /// Publishes the effects of an entry, and delivers them as the task of [`Hub::run`] does.
    fn publish_now(&self, effects: &[Effect], wanted: Interests, revision: u64) {
        assert_eq!(self.publish(effects, wanted, revision), 0);
        let placement = Placement::default();
        let mut delivering = pin!(self.deliver_effects(&placement));
        while delivering.as_mut().now_or_never().is_none() {}
        assert!(self.delivered() >= revision);
    }
}

#[test]
fn a_flush_invalidates_after_its_last_shard() {
    let (hub, mailbox) = (hub(&[]), Arc::<Mailbox>::default());
    hub.set_shards(3);
    hub.track(1, &mailbox, Arc::default());
    let flush = || {
        hub.publish_now(&[Effect::DatabaseChanged { db: 0 }], hub.interests(), 1);
        (mailbox.size().0, hub.until_flushed().now_or_never().is_some())
    };
    assert_eq!([(); 4].map(|()| flush()), [(0, false), (0, false), (1, true), (1, false)]);
    hub.end_flush();
    assert_eq!(mailbox.size().0, 2);

    flush();
    assert!(hub.untrack(1));
    hub.track(2, &mailbox, Arc::default());
    assert!(hub.until_flushed().now_or_never().is_some() && mailbox.size().0 == 2);
}

#[test]
fn a_flush_waits_for_the_shards_that_the_tenant_has_at_that_time() {
    let (hub, mailbox) = (hub(&[]), Arc::<Mailbox>::default());
    let shards = Arc::new(AtomicU32::new(2));
    let counted = shards.clone();
    hub.count_shards_with(move || counted.load(SeqCst) as usize);
    hub.track(1, &mailbox, Arc::default());
    let flush = || {
        hub.publish_now(&[Effect::DatabaseChanged { db: 0 }], hub.interests(), 1);
        mailbox.size().0
    };
    assert_eq!([flush(), flush()], [0, 1]);

    // A move gives buckets to a third shard.
    shards.store(3, SeqCst);
    assert_eq!([flush(), flush(), flush()], [1, 1, 2]);
}

#[test]
fn names_are_listed_in_steps() {
    let (hub, mailbox) = (hub(&[]), Arc::<Mailbox>::default());
    let all: Vec<Bytes> = (0..2 * LISTED_TOPICS).map(|nth| Bytes::from(format!("{nth:05}"))).collect();
    for name in &all {
        hub.subscribe(1, &mailbox, Topic::Channel(name.clone())).unwrap();
    }
    hub.subscribe(1, &mailbox, Topic::Pattern(Bytes::new())).unwrap();
    assert!(hub.names(Kind::Channel) == all);
    assert_eq!(hub.names(Kind::Pattern), [Bytes::new()]);
}

#[cfg(not(madsim))]
#[tokio::test]
async fn a_large_message_keeps_its_place() {
    let (hub, mailbox) = (Arc::new(hub(&[])), Arc::<Mailbox>::default());
    hub.subscribe(1, &mailbox, channel("c")).unwrap();
    let payload = "x".repeat(LARGE_BYTES);
    let large = Effect::Message { sharded: false, channel: "c".into(), payload: payload.clone().into() };
    for (revision, effect) in (1..).zip([message("c", "a"), large, message("c", "b")]) {
        assert_eq!(hub.announce(&[effect], revision), 0);
    }
    tokio::spawn(hub.clone().run());
    hub.until_delivered(3).await;
    assert!(read(&mailbox) == format!(">3 message c a >3 message c {payload} >3 message c b"));
}

fn channel(name: &'static str) -> Topic {
    Topic::Channel(name.into())
}

fn changed(key: &'static str) -> Effect {
    Effect::Changed { db: 0, key: key.into(), by: None }
}

/// The client caches these keys now. It has read them here at this revision.
fn read_keys(hub: &Hub, client: u64, keys: &[&'static str], revision: u64) {
    let keys = keys.iter().map(|key| (0, Bytes::from_static(key.as_bytes()))).collect();
    let reading = hub.begin_read(client, keys, || revision);
    hub.end_read(client, reading, Some(None));
}

fn message(channel: &'static str, payload: &'static str) -> Effect {
    Effect::Message { sharded: false, channel: channel.into(), payload: payload.into() }
}

/// Returns the waiting notices in RESP3, without lengths.
fn read(mailbox: &Mailbox) -> String {
    let mut out = ReplyBuf::new(Proto::Resp3);
    while !mailbox.take(Take::All, usize::MAX, &mut out) {}
    // Like a session: the notices that were taken before count as sent now.
    mailbox.take(Take::All, usize::MAX, &mut out);
    let text = String::from_utf8(out.take().to_vec()).unwrap();
    text.split("\r\n")
        .filter(|line| !line.is_empty() && (!line.starts_with('$') || *line == "_"))
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn clients_get_notices_for_their_topics_in_order() {
    let hub = hub(&[]);
    let [one, two] = [(); 2].map(|()| Arc::new(Mailbox::default()));
    assert_eq!(hub.interests(), Interests::NONE);
    assert_eq!(hub.subscribe(1, &one, channel("news")), Ok(true));
    assert_eq!(hub.subscribe(1, &one, channel("news")), Ok(false));
    assert_eq!(hub.subscribe(2, &two, Topic::Pattern("n*".into())), Ok(true));
    assert_eq!(hub.interests(), Interests::MESSAGES);
    hub.track(2, &two, Arc::default());
    assert_eq!(hub.interests(), Interests::MESSAGES.and(Interests::CHANGES));

    let effects = [message("news", "a"), message("other", "b"), message("news", "c")];
    hub.publish_now(&effects, hub.interests(), 1);
    assert_eq!(read(&one), ">3 message news a >3 message news c");
    assert_eq!(read(&two), ">4 pmessage n* news a >4 pmessage n* news c");

    assert!(hub.unsubscribe(1, &channel("news")));
    assert!(!hub.unsubscribe(1, &channel("news")));
    assert!(hub.leave(2));
    assert!(hub.untrack(2));
    assert_eq!(hub.interests(), Interests::NONE);
    hub.publish_now(&effects, Interests::MESSAGES, 2);
    assert_eq!((read(&one).as_str(), read(&two).as_str()), ("", ""));
    assert!(hub.table.read().topics.is_empty());
}

/// Client 1 caches.
fn caching(options: Tracking) -> (Hub, Arc<Mailbox>) {
    let (hub, mailbox) = (hub(&[]), Arc::new(Mailbox::default()));
    hub.track(1, &mailbox, Arc::new(options));
    (hub, mailbox)
}

fn publish(hub: &Hub, changes: &[Effect], revision: u64) {
    hub.publish_now(changes, hub.interests(), revision);
}

#[test]
fn a_cached_key_is_invalidated_once_and_by_later_changes_only() {
    let (hub, mailbox) = caching(Tracking::default());
    read_keys(&hub, 1, &["a", "b", "c"], 5);
    publish(&hub, &[changed("a"), changed("other")], 5);
    assert_eq!(read(&mailbox), "", "the client has read this change");
    publish(&hub, &[changed("a"), changed("b")], 6);
    publish(&hub, &[changed("a")], 7);
    assert_eq!(read(&mailbox), ">2 invalidate *1 a >2 invalidate *1 b");
    assert_eq!(hub.cache_facts(), CacheFacts { clients: 1, keys: 1, values: 1, prefixes: 0 });
    publish(&hub, &[Effect::DatabaseChanged { db: 3 }, Effect::DatabaseChanged { db: 4 }], 8);
    publish(&hub, &[changed("c")], 9);
    assert_eq!(read(&mailbox), ">2 invalidate _");
    // A second read keeps the oldest value tracked.
    read_keys(&hub, 1, &["a"], 10);
    read_keys(&hub, 1, &["a"], 12);
    publish(&hub, &[changed("a")], 11);
    assert_eq!(read(&mailbox), ">2 invalidate *1 a");
}

/// A follower's client reads through the leader. Each row: the follower's revision when the read begins, that of a
/// change that it applies meanwhile, and that of the reply.
#[test]
fn a_reply_that_may_lack_a_change_is_invalidated_behind_it() {
    for (began_at, change, reply, outdated) in [(5, 6, 6, false), (5, 6, 7, false), (5, 7, 6, true), (6, 0, 5, true)] {
        for prefixes in [None, Some(BTreeSet::from([Bytes::from_static(b"x")]))] {
            let by_prefix = prefixes.is_some();
            let (hub, mailbox) = caching(Tracking { prefixes, ..Tracking::default() });
            let reading = hub.begin_read(1, BTreeSet::from([(0, "a".into())]), || began_at);
            if change > 0 {
                publish(&hub, &[changed("a")], change);
            }
            assert_eq!(read(&mailbox), "");
            hub.end_read(1, reading, Some(Some(reply)));
            // With prefixes, the client has already heard of what was applied meanwhile.
            let expected = if outdated && !(by_prefix && change > 0) { ">2 invalidate *1 a" } else { "" };
            assert_eq!(read(&mailbox), expected, "{began_at} {change} {reply} {by_prefix}");
            publish(&hub, &[changed("a")], reply.max(change));
            assert_eq!(read(&mailbox), "");
        }
    }
    // All keys have changed while the client was reading, or the key was evicted.
    let (hub, mailbox) = caching(Tracking::default());
    let reading = hub.begin_read(1, BTreeSet::from([(0, "a".into())]), || 5);
    hub.everything_changed();
    hub.end_read(1, reading, Some(Some(5)));
    assert_eq!(read(&mailbox), ">2 invalidate _ >2 invalidate *1 a");
    let reading = hub.begin_read(1, BTreeSet::from([(0, "a".into())]), || 5);
    hub.end_read(1, reading, None);
    assert_eq!((read(&mailbox).as_str(), hub.cache_facts().values), ("", 0));
}

#[test]
fn clients_with_prefixes_hear_of_all_changes_of_an_entry_at_once() {
    let prefixes = Some(["a:", "b:"].map(Bytes::from).into());
    let (hub, mailbox) = caching(Tracking { prefixes, no_loop: true, ..Tracking::default() });
    let own = |key: &'static str| Effect::Changed { db: 0, key: key.into(), by: Some(1) };
    publish(&hub, &[changed("b:1"), changed("a:2"), changed("a:1"), changed("c:1"), own("a:3"), changed("a:1")], 1);
    assert_eq!(read(&mailbox), ">2 invalidate *2 a:1 a:2 >2 invalidate *1 b:1");
    publish(&hub, &[own("a:1"), own("b:1"), changed("b:1")], 2);
    assert_eq!(read(&mailbox), ">2 invalidate *1 b:1");
    assert_eq!(hub.cache_facts(), CacheFacts { clients: 1, keys: 0, values: 0, prefixes: 2 });
    assert!(hub.untrack(1));
    assert_eq!(hub.cache_facts(), CacheFacts::default());
}

#[test]
fn prefixes_that_take_too_long_to_match_invalidate_all_keys() {
    let prefixes = Some((1..1000).map(|length| Bytes::from("a".repeat(length) + "b")).collect());
    let (hub, mailbox) = caching(Tracking { prefixes, ..Tracking::default() });
    let change = Effect::Changed { db: 0, key: "a".repeat(1000).into(), by: None };
    publish(&hub, &[change.clone(), changed("ab")], 1);
    assert_eq!(read(&mailbox), ">2 invalidate *1 ab");
    publish(&hub, &vec![change; 100], 2);
    assert_eq!(read(&mailbox), ">2 invalidate _");
}

#[test]
fn a_client_does_not_hear_of_its_own_changes_but_still_of_others() {
    let (hub, mailbox) = caching(Tracking { no_loop: true, ..Tracking::default() });
    read_keys(&hub, 1, &["a"], 1);
    publish(&hub, &[Effect::Changed { db: 0, key: "a".into(), by: Some(1) }], 2);
    assert_eq!(read(&mailbox), "");
    publish(&hub, &[changed("a")], 3);
    assert_eq!(read(&mailbox), ">2 invalidate *1 a");
}

/// As in Redis: only a change after the read counts.
#[test]
fn a_transaction_outdates_what_it_has_read_before() {
    let (hub, mailbox) = caching(Tracking::default());
    let change = |key: &'static str| Effect::Changed { db: 0, key: key.into(), by: Some(1) };
    let look = |key: &'static str, by| Effect::Read { db: 0, key: Some(key.into()), by };
    publish(&hub, &[change("a"), look("a", 1), look("b", 1), look("c", 1 | NOT_CACHING), change("b")], 6);
    assert_eq!(read(&mailbox), ">2 invalidate *1 b");
    publish(&hub, &[changed("a"), changed("b"), changed("c")], 7);
    assert_eq!(read(&mailbox), ">2 invalidate *1 a");
    publish(&hub, &[Effect::Read { db: 0, key: None, by: 1 }], 8);
    assert_eq!(read(&mailbox), ">2 invalidate _");
}

#[test]
fn invalidations_go_to_the_client_that_redirect_names_while_it_is_there() {
    let target = Arc::new(Mailbox::default());
    let redirect = Some(Redirect { client: 2, route: Route::Mailbox(target.clone()) });
    let (hub, mailbox) = caching(Tracking { redirect, ..Tracking::default() });
    let change = |revision| {
        read_keys(&hub, 1, &["a"], revision - 1);
        publish(&hub, &[changed("a")], revision);
    };
    let in_resp2 = |mailbox: &Mailbox| {
        let mut out = ReplyBuf::new(Proto::Resp2);
        mailbox.take(Take::All, usize::MAX, &mut out);
        String::from_utf8(out.take().to_vec()).unwrap().replace("\r\n", " ")
    };
    change(2);
    assert_eq!(in_resp2(&target), "", "it has no subscription");
    hub.subscribe(2, &target, channel("x")).unwrap();
    change(4);
    assert_eq!(in_resp2(&target), "*3 $7 message $20 __redis__:invalidate *1 $1 a ");
    change(6);
    assert_eq!(read(&target), ">2 invalidate *1 a");
    target.close();
    change(8);
    assert_eq!(read(&mailbox), ">2 tracking-redir-broken :2");
}

#[test]
fn keys_beyond_the_limit_are_invalidated() {
    let (hub, mailbox) = caching(Tracking::default());
    read_keys(&hub, 1, &["a", "b", "c"], 1);
    hub.settings.apply(&hub.settings.plan(&[(&b"tracking-table-max-keys"[..], &b"2"[..])]).unwrap()).unwrap();
    hub.interests();
    assert_eq!(read(&mailbox), ">2 invalidate *1 a");
    read_keys(&hub, 1, &["a"], 1);
    read_keys(&hub, 1, &["a"], 1);
    assert_eq!(read(&mailbox), ">2 invalidate *1 b");
    assert_eq!(hub.cache_facts().keys, 2);
}

#[test]
fn long_names_count_against_the_limit_and_clients_share_them() {
    let (hub, mailbox) = caching(Tracking::default());
    hub.track(2, &Arc::default(), Arc::default());
    hub.settings.apply(&hub.settings.plan(&[(&b"tracking-table-max-keys"[..], &b"1000"[..])]).unwrap()).unwrap();
    hub.interests();
    let read = |client, nth: usize| {
        let keys = BTreeSet::from([(0, format!("{}{nth}", "x".repeat(100_000)).into())]);
        let reading = hub.begin_read(client, keys, || 1);
        hub.end_read(client, reading, Some(None));
    };
    for nth in 0..10 {
        read(1, nth);
        read(2, nth);
    }
    assert_eq!(hub.cache_facts().keys, 2);
    assert!(mailbox.size().0 > 0);
    while !hub.untrack(1) || !hub.untrack(2) {}
    assert_eq!(hub.cache_facts(), CacheFacts::default());
    hub.track(1, &mailbox, Arc::default());
    read(1, 1);
    assert_eq!(hub.cache_facts().keys, 1, "removed names do not count");
}

#[test]
fn a_read_of_many_keys_is_tracked_completely() {
    let (hub, mailbox) = caching(Tracking::default());
    let keys = || (0..1000).map(|nth| (0u16, Bytes::from(format!("{nth:03}")))).collect();
    let reading = hub.begin_read(1, keys(), || 5);
    hub.end_read(1, reading, Some(None));
    assert_eq!(hub.cache_facts().values, 1000);
    publish(&hub, &[changed("999"), changed("000")], 6);
    assert_eq!(read(&mailbox), ">2 invalidate *1 999 >2 invalidate *1 000");
    let reading = hub.begin_read(2, keys(), || 6);
    hub.end_read(2, reading, Some(None));
    assert_eq!(hub.cache_facts().values, 998, "client 2 does not cache");
}

#[test]
fn a_burst_of_invalidations_flushes_the_cache_and_closes_nothing() {
    let (mailbox, limit) = (Mailbox::default(), Settings::default().client_output_buffer_limits()[2]);
    mailbox.post(Notice::message(&[b"message", b"c", b"x"]), limit);
    for nth in 0..300_000 {
        let keys = Some([Bytes::from(format!("{nth}"))].into());
        mailbox.post(Notice::Invalidate { keys, as_message: false }, limit);
    }
    assert!(!mailbox.is_closed());
    let notices = read(&mailbox);
    assert!(notices.starts_with(">3 message c x >2 invalidate _ "), "{}", &notices[..50]);
    assert!(notices.ends_with(">2 invalidate *1 299999"));
    assert_eq!(mailbox.size(), (0, 0));
}

#[test]
fn adjacent_messages_share_a_notice_and_keep_their_order() {
    let (hub, mailbox) = (hub(&[]), Arc::new(Mailbox::default()));
    hub.subscribe(1, &mailbox, channel("a")).unwrap();
    hub.subscribe(1, &mailbox, channel("b")).unwrap();
    let deliver = |messages: &[(bool, &'static str, &'static str)]| {
        let of = |&(sharded, channel, payload)| Message {
            sharded,
            channel: Bytes::from(channel),
            payload: Bytes::from(payload),
        };
        hub.deliver(&messages.iter().map(of).collect::<Vec<_>>()).now_or_never().unwrap()
    };
    let twice = [(false, "a", "1"), (false, "a", "2")];
    assert_eq!(deliver(&[twice[0], twice[1], (true, "a", "3"), (false, "b", "4"), (false, "a", "5")]), [1, 1, 0, 1, 1]);
    assert_eq!(mailbox.size().0, 3);
    assert_eq!(read(&mailbox), ">3 message a 1 >3 message a 2 >3 message b 4 >3 message a 5");
    assert_eq!(deliver(&[twice[0]; 2 * RUN_MESSAGES + 1]), [1; 2 * RUN_MESSAGES + 1]);
    assert_eq!(mailbox.size().0, 3);
    mailbox.forget_messages();
    assert_eq!(mailbox.size(), (0, 0));
    hub.subscribe(1, &mailbox, Topic::Pattern("*".into())).unwrap();
    assert_eq!(deliver(&twice), [2, 2]);
    assert_eq!(read(&mailbox), ">3 message a 1 >4 pmessage * a 1 >3 message a 2 >4 pmessage * a 2");
}

#[test]
fn a_monitor_sees_the_beginning_of_long_commands() {
    let (hub, mailbox) = (hub(&[]), Arc::new(Mailbox::default()));
    hub.monitor(1, &mailbox);
    hub.show_command(1_000_001, 2, "source", &[&b"SET"[..], b"k\n", &[0; 100_000], b"PX", b"1"]);
    let line = read(&mailbox);
    assert!(line.starts_with(r#"+1.000001 [2 source] "SET" "k\n" "\x00\x00"#), "{}", &line[..60]);
    assert!(line.ends_with(r#"\x00"... (34469 more bytes) "... (2 more arguments)""#), "{}", &line[line.len() - 60..]);
}

#[test]
fn events_are_messages_on_the_channels_that_the_setting_selects() {
    let hub = hub(&[]);
    let mailbox = Arc::new(Mailbox::default());
    hub.subscribe(1, &mailbox, Topic::Pattern("__key*".into())).unwrap();
    assert_eq!(hub.interests(), Interests::MESSAGES);
    hub.settings.apply(&hub.settings.plan(&[(&b"notify-keyspace-events"[..], &b"KE$"[..])]).unwrap()).unwrap();
    assert_eq!(hub.interests(), Interests::MESSAGES.and(Interests::events(event::STRING)));
    let event = Event::string("set");
    hub.publish_now(&[Effect::Event { db: 2, key: "k".into(), event }], hub.interests(), 1);
    let expected = ">4 pmessage __key* __keyspace@2__:k set >4 pmessage __key* __keyevent@2__:set k";
    assert_eq!(read(&mailbox), expected);
}

#[test]
fn a_client_that_starts_to_cache_while_an_entry_is_applied_flushes_its_cache() {
    let (hub, mailbox) = (hub(&[]), Arc::new(Mailbox::default()));
    let wanted = hub.interests();
    hub.track(1, &mailbox, Arc::default());
    hub.publish_now(&[], wanted, 1);
    assert_eq!(read(&mailbox), ">2 invalidate _");
    hub.publish_now(&[], hub.interests(), 2);
    assert_eq!(read(&mailbox), "");
}

#[test]
fn an_invalidation_and_all_behind_it_wait_until_a_command_is_done() {
    let mailbox = Mailbox::default();
    for payload in [b"a", b"b"] {
        mailbox.post(Notice::message(&[b"message", b"c", payload]), BufferLimit::default());
        let keys = Some([Bytes::from_static(b"k")].into());
        mailbox.post(Notice::Invalidate { keys, as_message: false }, BufferLimit::default());
    }
    let mut out = ReplyBuf::new(Proto::Resp3);
    assert!(!mailbox.take(Take::BeforeInvalidation, usize::MAX, &mut out));
    assert_eq!(out.take(), ">3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$1\r\na\r\n");
    assert_eq!(read(&mailbox), ">2 invalidate *1 k >3 message c b >2 invalidate *1 k");
}

#[tokio::test]
async fn a_slow_reader_is_closed_at_its_limits_and_others_go_on() {
    let hub = hub(&[("client-output-buffer-limit", "pubsub 100kb 10kb 1")]);
    let [slow, quick] = [(); 2].map(|()| Arc::new(Mailbox::default()));
    hub.subscribe(1, &slow, channel("news")).unwrap();
    hub.subscribe(2, &quick, channel("news")).unwrap();
    let large = Effect::Message { sharded: false, channel: "news".into(), payload: vec![b'x'; 20 << 10].into() };
    hub.publish_now(std::slice::from_ref(&large), hub.interests(), 1);
    assert!(read(&quick).len() > 20 << 10);
    assert!(!slow.is_closed());
    while let Some(next) = slow.check_soft_limit() {
        tokio::time::sleep_until(next).await;
    }
    assert!(slow.is_closed() && slow.overflowed() > Some(20 << 10));
    assert_eq!(slow.size(), (0, 0));

    let fresh = Arc::new(Mailbox::default());
    hub.subscribe(3, &fresh, channel("news")).unwrap();
    for nth in 0..5 {
        assert!(!fresh.is_closed(), "{nth}");
        hub.publish_now(std::slice::from_ref(&large), hub.interests(), 1);
        assert!(read(&quick).len() > 20 << 10);
    }
    assert!(fresh.is_closed() && fresh.overflowed() > Some(100 << 10));
    assert!(!quick.is_closed());
}

#[test]
fn a_message_counts_each_subscription_and_names_are_listed_by_kind() {
    let hub = hub(&[]);
    let [one, two] = [(); 2].map(|()| Arc::new(Mailbox::default()));
    for (client, mailbox, kind, name) in [
        (1, &one, Kind::Channel, "news"),
        (1, &one, Kind::Pattern, "n*"),
        (1, &one, Kind::ShardChannel, "news"),
        (2, &two, Kind::Channel, "news"),
        (2, &two, Kind::Channel, "other"),
    ] {
        hub.subscribe(client, mailbox, kind.topic(name.into())).unwrap();
    }
    let message = |sharded, channel: &'static str| Message { sharded, channel: channel.into(), payload: "x".into() };
    let messages = [message(false, "news"), message(true, "news"), message(false, "no"), message(true, "other")];
    assert_eq!(hub.deliver(&messages).now_or_never().unwrap(), [3, 1, 1, 0]);
    assert_eq!(read(&one), ">3 message news x >4 pmessage n* news x >3 smessage news x >4 pmessage n* no x");
    assert_eq!(hub.totals(), [2, 1, 1]);
    assert_eq!(hub.names(Kind::Channel), ["news", "other"]);
    assert_eq!(hub.subscriptions(1, Kind::Channel), ["news"]);
    assert_eq!(hub.subscribers(Kind::Channel, &"news".into()), 2);
    assert!(hub.leave(1));
    assert_eq!((hub.totals(), hub.names(Kind::Pattern).len()), ([2, 0, 0], 0));
}

#[test]
fn a_client_in_resp2_gets_nothing_behind_the_end_of_its_subscriptions() {
    let mailbox = Mailbox::default();
    let keys = || Some([Bytes::from_static(b"k")].into());
    mailbox.post(Notice::message(&[b"message", b"c", b"x"]), BufferLimit::default());
    mailbox.post(Notice::Invalidate { keys: keys(), as_message: true }, BufferLimit::default());
    mailbox.post(Notice::Invalidate { keys: keys(), as_message: false }, BufferLimit::default());
    mailbox.forget_messages();
    assert_eq!(read(&mailbox), ">2 invalidate *1 k");
    assert_eq!(mailbox.size(), (0, 0));
}

/// Many clients subscribe to `news`, each in two ways.
fn crowd(clients: u64) -> (Hub, Arc<Mailbox>) {
    let (hub, mailbox) = (hub(&[]), Arc::new(Mailbox::default()));
    for client in 0..clients {
        hub.subscribe(client, &mailbox, channel("news")).unwrap();
        hub.subscribe(client, &mailbox, Topic::Pattern("n*".into())).unwrap();
    }
    (hub, mailbox)
}

#[test]
fn a_delivery_to_many_subscribers_releases_the_lock_between_its_steps() {
    let clients = DELIVERY_STEPS as u64 * 3 / 4;
    let (hub, mailbox) = crowd(clients);
    let news = Message { sharded: false, channel: "news".into(), payload: "x".into() };
    let messages = [news.clone(), Message { channel: "other".into(), ..news.clone() }, news];
    let mut delivering = pin!(hub.deliver(&messages));
    let (mut steps, mut posted) = (1, 0);
    let receivers = loop {
        if let Some(receivers) = delivering.as_mut().now_or_never() {
            break receivers;
        }
        assert!(hub.table.try_write().is_some());
        assert!(mailbox.size().0 - posted <= DELIVERY_STEPS);
        (steps, posted) = (steps + 1, mailbox.size().0);
    };
    let each = 2 * clients as usize;
    assert_eq!((receivers, mailbox.size().0), (vec![each, 0, each], 2 * each));
    assert!(steps >= 3);
}

#[test]
fn the_thread_that_applies_entries_delivers_no_messages() {
    let (hub, mailbox) = crowd(3);
    hub.skip(6);
    assert_eq!(hub.publish(&[message("news", "a")], hub.interests(), 7), 0);
    assert_eq!((mailbox.size().0, hub.delivered()), (0, 6));
    hub.publish_now(&[message("news", "b")], hub.interests(), 8);
    assert_eq!(mailbox.size().0, 12);
}

#[test]
fn a_pattern_that_needs_too_much_work_matches_nothing_and_others_do() {
    let (hub, mailbox) = (hub(&[]), Arc::new(Mailbox::default()));
    let many = "a".repeat(100_000);
    for pattern in [format!("*{many}b"), "a*b".into(), "a*a".into()] {
        hub.subscribe(1, &mailbox, Topic::Pattern(pattern.into())).unwrap();
    }
    let message = Message { sharded: false, channel: format!("{many}{many}b").into(), payload: "x".into() };
    let mut delivering = pin!(hub.deliver(std::slice::from_ref(&message)));
    let receivers = std::iter::repeat_with(|| delivering.as_mut().now_or_never()).flatten().next();
    assert_eq!(receivers, Some(vec![1]));
}

#[test]
fn a_client_cannot_use_up_the_memory_for_subscriptions_and_leaves_in_steps() {
    let (hub, mailbox) = (hub(&[]), Arc::new(Mailbox::default()));
    let name = |len: usize| Topic::Channel(vec![b'x'; len].into());
    assert_eq!(hub.subscribe(1, &mailbox, name(SUBSCRIPTION_BYTES - TOPIC_BYTES)), Ok(true));
    assert_eq!(hub.subscribe(1, &mailbox, name(1)), Err(TooManyTopics));
    assert_eq!(hub.subscribe(2, &mailbox, name(1)), Ok(true));
    assert!(hub.unsubscribe(1, &name(SUBSCRIPTION_BYTES - TOPIC_BYTES)));
    for len in 0..=LEAVE_TOPICS {
        assert_eq!(hub.subscribe(1, &mailbox, name(len)), Ok(true));
    }
    assert!(!hub.leave(1));
    assert!(hub.leave(1));
    assert_eq!(hub.totals(), [1, 0, 0]);
}

#[test]
fn a_large_message_is_encoded_between_steps() {
    let (hub, mailbox) = (hub(&[]), Arc::<Mailbox>::default());
    for topic in [Topic::Channel("c".into()), Topic::Pattern("*".into())] {
        hub.subscribe(1, &mailbox, topic).unwrap();
    }
    let payload = Bytes::from(vec![b'x'; LARGE_BYTES]);
    let messages = [Message { sharded: false, channel: "c".into(), payload: payload.clone() }];
    let mut delivering = pin!(hub.deliver(&messages));
    for posted in [0, 1] {
        assert_eq!((delivering.as_mut().now_or_never(), mailbox.size().0), (None, posted));
    }
    assert_eq!(delivering.now_or_never(), Some(vec![2]));
    let mut out = ReplyBuf::new(Proto::Resp3);
    mailbox.take(Take::All, usize::MAX, &mut out);
    let expected =
        [encode_message(&[b"message", b"c", &payload]), encode_message(&[b"pmessage", b"*", b"c", &payload])];
    assert!(out.bytes() == expected.concat());
}

#[test]
fn monitors_and_broadcasts_do_not_overdraw_the_account() {
    let account = Arc::<LocalAccount>::default();
    account.set_limit(4 << 20);
    let hub = Hub::charging(Settings::default(), &account);
    let mailboxes: Vec<_> = (0..100).map(|_| Arc::new(Mailbox::charging(&account))).collect();
    for (client, mailbox) in (1..).zip(&mailboxes) {
        hub.monitor(client, mailbox);
        hub.track(client, mailbox, Arc::new(Tracking { prefixes: Some([Bytes::new()].into()), ..Tracking::default() }));
    }
    let key = Bytes::from(vec![b'x'; 300_000]);
    hub.show_command(0, 0, "client", &[&key]);
    hub.publish_now(&[Effect::Changed { db: 0, key, by: None }], hub.interests(), 1);
    assert!(mailboxes.iter().all(|mailbox| mailbox.size().0 == 2) && account.room() > 0);
}
